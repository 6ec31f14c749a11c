"""A run that only gains machines ends at most 5% later than without them.

It is played beside a week, without that week's faults, on home links that each machine's streams share.
"""

from __future__ import annotations

import functools
import logging
import os
import random
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from benchmarks.week.findings import Findings
from benchmarks.week.plans import MODES, plan_of
from murmura.node.modes import info_of
from testkit.world.homes import HOME_UPLOAD_BYTES_S, connect_homes, home
from testkit.world.kinds import KINDS, Kind, Run
from testkit.world.world import World, play

log = logging.getLogger(__name__)

LATER_MAX: Final = 1.05
_EVERY: Final = 3
"""One of this many weeks of each mode has such a run."""
_SLOWER: Final = 4.0
"""Steps take this much longer than in a week, so that a run is not mostly its start and its end."""
_SCALE: Final = 100.0
_LIMIT_S: Final = 10_000.0


@dataclass(frozen=True, slots=True)
class Newcomer:
    at: float
    """The share of the steps after which it joins."""
    slower: float
    narrower: float


def has_gaining_run(seed: int) -> bool:
    """Members with their own data, or with fixed rounds, add work instead of sharing it."""
    kind = KINDS[plan_of(seed).kind]
    shares_work = not kind.data.startswith("own") and kind.keys.get("collective.recipe", True)
    return bool(shares_work) and seed // len(MODES) % _EVERY == 0


def play_gaining(seed: int, *, log_to: int) -> Findings:
    rng = random.Random(f"newcomers {seed}")
    newcomers = tuple(
        Newcomer(rng.choice((0.0, 0.3, 0.8)), rng.choice((1, 1, 8)), rng.choice((1, 1, 8)))
        for _ in range(rng.randint(1, 3))
    )
    name = plan_of(seed).kind
    ratio = play(partial(_saved_s, KINDS[name], newcomers), seed, log_to=log_to) / _alone_s(name)
    findings = Findings()
    findings.counts["gaining_runs"] += 1
    if ratio > LATER_MAX:
        findings.failures["slowed_by_joiners"] = f"{ratio:.2f} times as long with {newcomers}"
    return findings


@functools.cache
def _alone_s(name: str) -> float:
    with open(os.devnull, "wb") as file:
        return play(partial(_saved_s, KINDS[name], ()), log_to=file.fileno())


async def _saved_s(kind: Kind, newcomers: tuple[Newcomer, ...], world: World) -> float:
    """Return when the owner has the model, with the members that the run needs and these others."""
    connect_homes(world, scale=_SCALE)
    kind = replace(kind, layer_s=_SLOWER * kind.layer_s, speeds=(1.0,), has_far_members=False)
    if "collective.expected_peers" in kind.keys:
        kind = kind.with_keys({"collective.expected_peers": None})
    # An owner who turns spares off has asked for a replica on every machine.
    kind = replace(kind, keys={k: v for k, v in kind.keys.items() if k != "pipeline.spares"})
    run = Run(world, kind)
    owner = world.node("owner")
    export = owner.files / "result"
    await run.found(owner, f"--export {export}")
    await world.until(lambda: owner.run)
    assert owner.run is not None
    for number in range(1, info_of(kind.mode).nodes_to_start(owner.run)):
        await run.join(world.node(f"host{number}"), owner)
    steps = owner.run.training.steps

    async def join(name: str, newcomer: Newcomer) -> None:
        await world.until(lambda: owner.step >= newcomer.at * steps, _LIMIT_S)
        log.info("WEEK %s joins: %s", name, newcomer)
        world.internet.access[name] = home(HOME_UPLOAD_BYTES_S / newcomer.narrower, _SCALE)
        slowed = replace(kind, layer_s=newcomer.slower * kind.layer_s)
        await Run(world, slowed).join(world.node(name), owner)

    async with trio.open_nursery() as nursery:
        for number, newcomer in enumerate(newcomers):
            nursery.start_soon(join, f"friend{number}", newcomer)
        await world.until(export.exists, _LIMIT_S)
        nursery.cancel_scope.cancel()
    return trio.current_time()
