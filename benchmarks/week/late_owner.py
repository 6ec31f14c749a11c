"""The members finish while the owner is away, and must hand it their model when it returns."""

from __future__ import annotations

from typing import Final

import trio

from benchmarks.week.checks.holdings import run_of
from benchmarks.week.events.scene import Scene

_AWAY_S: Final = 400.0
"""Members that need the owner's stage or shards do not finish, however long it takes."""
_DELIVERY_S: Final = 900.0


async def play_late_owner(scene: Scene) -> None:
    group = scene.group
    owner, *members = group.members
    if owner is not group.founder or not owner.participation or owner.progress.finished:
        return
    await scene.stop(owner)
    await group.world.within(_AWAY_S, lambda: all(node.is_resting for node in members))
    resting = [node for node in members if node.is_resting]
    if resting and group.rng.random() < 0.5:
        await (victim := scene.pick(resting)).kill()
        group.bring_back(victim)
        await trio.sleep(10.0)
    theirs = {await scene.observer.results.export(node) for node in resting} - {None}
    group.bring_back(owner)
    if not theirs:
        return
    group.findings.note("late_deliveries", resting)
    waiting = (owner, *resting)
    if not await group.world.within(_DELIVERY_S, lambda: all(n.has_ended_job for n in waiting)):
        group.findings.fail("unfinished", f"no delivery: {group.world.describe()}")
    run = run_of(owner)
    adds_expert = run is not None and run.mode == "routed"
    if not adds_expert and await scene.observer.results.export(owner) not in theirs:
        group.findings.fail("silent_losses", "the owner has trained a finished run again")
