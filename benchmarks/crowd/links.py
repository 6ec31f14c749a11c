"""What a slow uplink and a departure cost, with the product's peers in virtual time.

The model and the links are both scaled down. Updates have 4 bits, as a large model's do, and an
exchange among equal links takes about 2.5 s.

Even without a shard, a member with a fifth of the upload needs 1.9 times as long as that to send its
update. So it delays nobody only while training overlaps the exchange. `slow_link_*` has rounds of
fixed work, which overlap by up to half. `planned_*` has the recipe of `murmura new`, which puts more
work into each round. `planned_time_ratio` therefore compares the time per credited sample, divided
by the recipe's estimate of what a sample teaches in rounds of that length. All timeouts are defaults.
"""

from __future__ import annotations

import functools
import random
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import torch
import trio

from benchmarks.scaling.runs import PYTHON_SOURCE
from murmura.protocols.collective.recipe import Cost, efficiency
from murmura.protocols.collective.settings import CollectiveSpec, budget_of
from murmura.protocols.run import AdamWSpec, RunSpec
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.timing import round_bytes
from testkit.virtual.runs import new_file, parsed
from testkit.virtual.swarm import Machine, Node, Swarm, rounds_of, simulate

_MODEL: Final = {"layers": 1, "width": 128, "heads": 2}
_CONTEXT: Final = 16
_STEPS: Final = 2000
_UPLOAD_BYTES_S: Final = 125_000.0
_SLOWDOWN: Final = 5
_MACHINE: Final = Machine(cost=Cost(sample_s=2.0), upload_bytes_s=_UPLOAD_BYTES_S)
_FIXED_ROUNDS: Final[dict[str, Any]] = {
    "recipe": "",
    "local_steps": 8,
    "overlap_steps": 1,
    "overlap_steps_max": 4,
    "early_share": 1.0,
}
"""With one sample per step, an exchange among equal links takes 15% of such a round."""
_WARMUP_SAMPLES: Final = 320
"""A recipe's first rounds are short."""
_FIXED_SAMPLES: Final = 256
_PLANNED_SAMPLES: Final = 1536
"""Enough to even out the rounds in which a member tests the mean on a whole batch."""
_DEPARTURES: Final = 6


def measure(seed: int) -> dict[str, Any]:
    """Return the figures of both experiments."""
    torch.set_num_threads(1)
    return slow_link(seed) | departures(seed)


def _run(seed: int, members: int) -> RunSpec:
    run = parsed(new_file(PYTHON_SOURCE, _MODEL, context=_CONTEXT, tokens=_STEPS * 8 * _CONTEXT))
    return replace(
        run,
        seed=seed,
        optimizer=AdamWSpec(lr=1e-3),  # it takes the least CPU time
        training=replace(run.training, evaluate_every=0),
        table=replace(run.settings(CollectiveSpec), codec="e3m0", peers_to_start=members),
    )


def _averaging(node: Node) -> dict[str, Any]:
    status: dict[str, Any] = node.averager.detail()["outer/0"]
    return status


def _models(swarm: Swarm) -> int:
    return len({node.replica.outer.parameters.numpy().tobytes() for node in swarm.nodes})


async def _until_round(swarm: Swarm, node: Node, count: int) -> None:
    await swarm.until(lambda: rounds_of(node) >= count)


# --- one of 8 founding members has a slow uplink ---


@dataclass(frozen=True, slots=True)
class _Pace:
    round_s: float
    exchange_s: float
    samples: tuple[int, ...]
    """Per round, of each credited member."""
    sample_s: float
    missed: int
    """Rounds, by all members and from the start."""
    models: int


def slow_link(seed: int) -> dict[str, Any]:
    """Compare rounds with those of equal links."""
    planned = _run(seed, 8)
    fixed = replace(
        planned,
        training=replace(planned.training, batch=1, tokens=0),
        table=replace(planned.table, **_FIXED_ROUNDS),
    )
    figures = _figures("slow_link", *_paces(fixed, _FIXED_SAMPLES))
    equal, slow = _paces(planned, _PLANNED_SAMPLES)
    ratio = _useful_sample_s(planned, slow) / _useful_sample_s(planned, equal)
    return figures | _figures("planned", equal, slow) | {"planned_time_ratio": round(ratio, 3)}


def _figures(name: str, equal: _Pace, slow: _Pace) -> dict[str, Any]:
    return {
        f"{name}_round_ratio": round(slow.round_s / equal.round_s, 3),
        f"{name}_sample_time_ratio": round(slow.sample_s / equal.sample_s, 3),
        f"{name}_exchange_ratio": round(slow.exchange_s / equal.exchange_s, 2),
        f"{name}_equal_exchange_share": round(equal.exchange_s / equal.round_s, 2),
        f"{name}_credited_of_8": len(slow.samples),
        f"{name}_missed_rounds": slow.missed,
        f"{name}_equal_missed_rounds": equal.missed,
        f"{name}_models": slow.models,
    }


def _useful_sample_s(run: RunSpec, pace: _Pace) -> float:
    """These machines have no overhead per step, so each step has one sample."""
    return pace.sample_s / efficiency(budget_of(run), pace.samples, steps=max(pace.samples))


def _paces(run: RunSpec, samples: int) -> list[_Pace]:
    """Time the same part of a run with equal links, and with a slow one."""
    return [simulate(run, functools.partial(_pace, factor, samples)) for factor in (1, _SLOWDOWN)]


async def _pace(slowdown: float, samples: int, swarm: Swarm) -> _Pace:
    machines = dict.fromkeys(range(8), _MACHINE)
    slow = random.Random(swarm.run.seed).randrange(1, 8)
    machines[slow] = replace(_MACHINE, upload_bytes_s=_UPLOAD_BYTES_S / slowdown)
    observer, *_ = await swarm.add(machines)
    await swarm.until(lambda: observer.accepted.total() >= _WARMUP_SAMPLES)
    began_s = trio.current_time()
    before = observer.accepted.copy()
    exchanges_s = []
    while observer.accepted.total() < before.total() + samples:
        await _until_round(swarm, observer, rounds_of(observer) + 1)
        exchanges_s.append(_averaging(observer)["last"]["averaging_s"])
    seconds = trio.current_time() - began_s
    work = observer.accepted - before
    rounds = len(exchanges_s)
    await _until_level(swarm, swarm.nodes)
    return _Pace(
        round_s=seconds / rounds,
        exchange_s=statistics.fmean(exchanges_s),
        samples=tuple(round(count / rounds) for count in work.values()),
        sample_s=seconds / work.total(),
        missed=sum(node.peer.core.state.missed for node in swarm.nodes),
        models=_models(swarm),
    )


# --- one of 16 is killed during an exchange ---


@dataclass(frozen=True, slots=True)
class _Round:
    sent_bytes: float
    """Per surviving member, with all protocol messages."""
    exchange_s: float


def departures(seed: int) -> dict[str, Any]:
    """Compare rounds that lose a member with an undisturbed one, from early departures to late ones."""
    return simulate(_run(seed, 16), _departures)


async def _departures(swarm: Swarm) -> dict[str, Any]:
    rng = random.Random(swarm.run.seed)
    observer, *_ = await swarm.add(dict.fromkeys(range(16), _MACHINE))

    def copy_model(replica: Replica) -> None:
        """A replacement needs no download, which would count as traffic."""
        replica.load(observer.replica.whole()[1], observer.replica.histories)
        replica.step = observer.replica.version

    await swarm.until(lambda: rounds_of(observer) > 2 and len(observer.peer.last_group) == 16)
    usual = await _next_round(swarm, swarm.nodes)
    disturbed = []
    aborted = 0
    for index in range(_DEPARTURES):
        victim = rng.choice(swarm.nodes[1:])
        survivors = [node for node in swarm.nodes if node is not victim]
        aborted -= _aborted(survivors)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                _kill_in_exchange, swarm, victim, (index + rng.random()) / _DEPARTURES
            )
            disturbed.append(await _next_round(swarm, survivors))
        aborted += _aborted(survivors)
        await swarm.add({16 + index: replace(_MACHINE, restore=copy_model)})
        await swarm.until(lambda: len(observer.peer.last_group) == 16)
    await _until_level(swarm, swarm.nodes)
    ratios = [round(each.sent_bytes / usual.sent_bytes, 3) for each in disturbed]
    exchange_s = statistics.fmean(each.exchange_s for each in disturbed)
    return {
        "departure_bytes_ratio": round(statistics.fmean(ratios), 3),
        "departure_bytes_ratios": ratios,
        "departure_usual_bytes": round(usual.sent_bytes),
        "departure_exchange_ratio": round(exchange_s / usual.exchange_s, 2),
        "departure_aborted_rounds": aborted,
        "departure_models": _models(swarm),
    }


async def _kill_in_exchange(swarm: Swarm, victim: Node, progress: float) -> None:
    """Kill a member once this share of the next exchange's bytes has reached the others."""
    others = [node for node in swarm.nodes if node is not victim]

    def received() -> float:
        return statistics.fmean(node.rates.received_bytes for node in others)

    await _until_level(swarm, swarm.nodes)
    due = received() + progress * round_bytes(swarm.run, len(swarm.nodes))
    while received() < due:  # noqa: ASYNC110 - `Swarm.until` is too coarse
        await trio.sleep(0.01)
    swarm.kill(victim)


async def _until_level(swarm: Swarm, nodes: Sequence[Node]) -> None:
    await swarm.until(lambda: len({node.replica.version for node in nodes}) == 1)


async def _next_round(swarm: Swarm, nodes: Sequence[Node]) -> _Round:
    await _until_level(swarm, nodes)
    before = sum(node.rates.sent_bytes for node in nodes)
    await _until_round(swarm, nodes[0], rounds_of(nodes[0]) + 1)
    await _until_level(swarm, nodes)
    sent = sum(node.rates.sent_bytes for node in nodes) - before
    return _Round(sent / len(nodes), _averaging(nodes[0])["last"]["averaging_s"])


def _aborted(nodes: Sequence[Node]) -> int:
    return sum(sum(_averaging(node)["aborted"].values()) for node in nodes)
