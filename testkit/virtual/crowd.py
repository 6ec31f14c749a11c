"""Large groups of the product's peers in virtual time: credit, attribution and seats."""

from __future__ import annotations

import gc
import logging
import random
import statistics
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, cast

import torch
import trio

from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.defences.screening import Screening
from testkit.attacks.malicious import ATTACKS, Attack, Conspiracy
from testkit.attacks.small_run import small_run
from testkit.virtual.swarm import Machine, Node, Swarm, rounds_of, simulate

_COST: Final = Cost(sample_s=1.0)
_STEPS: Final = 4000
_TIMEOUT_S: Final = 7200.0
_FALSE_SUMS: Final = Attack(sum=lambda shard: -1000 * shard if shard.any() else shard + 50)
"""A shard with only unused tokens is zero, and scaling it would be no attack."""
_ATTACKS: Final = {
    "scaled": ATTACKS["scaled"],
    "flipped_5": ATTACKS["flipped_5"],
    "false_sums": _FALSE_SUMS,
    "false_sums_then_absent": replace(_FALSE_SUMS, absent_s=150.0),
}
_CLEAN_ROUNDS: Final = 4
"""Rounds start short, and have their full length after this many."""


def credited(
    seed: int, peers: int = 64, rounds: int = 6, data: Path | None = None
) -> dict[str, Any]:
    """Count the members that all credit with work, that none suspects, and that have equal bits."""

    async def script(swarm: Swarm) -> dict[str, Any]:
        nodes = await swarm.add(dict.fromkeys(_numbers(seed, peers), Machine(cost=_COST)))
        suspected = set[PeerID]()
        while min(map(rounds_of, nodes)) < rounds or len({n.replica.version for n in nodes}) > 1:
            await trio.sleep(0.25)
            suspected |= _suspected(nodes)
        bits = {node: node.replica.outer.parameters.numpy().tobytes() for node in nodes}
        usual = statistics.mode(bits.values())
        sound = [node for node in nodes if bits[node] == usual and node.me not in suspected]
        return {
            f"credited_of_{peers}": sum(all(n.accepted[node.me] for n in nodes) for node in sound),
            "credited_models": len(set(bits.values())),
            "credited_suspected": len(suspected),
            "credited_rounds_missed": sum(node.peer.core.state.missed for node in nodes),
        }

    return _simulate(script, seed, peers_to_start=peers, data=data)


def attribution(seed: int, peers: int = 16) -> dict[str, Any]:
    """Time how long one bad member holds up the group, under the worst of several attacks."""
    rows = {attack: attributed(seed, peers, attack) for attack in _ATTACKS}
    return {
        "attribution_rounds": max(row["rounds"] for row in rows.values()),
        "attribution_honest_blamed": sum(row["honest_blamed"] for row in rows.values()),
        "attribution_attacks": rows,
    }


def attributed(seed: int, peers: int, attack: str) -> dict[str, Any]:
    """Measure from the first objection until all have suspended the attacker and applied a mean."""
    conspiracy = Conspiracy(
        replace((ATTACKS | _ATTACKS)[attack], rounds=range(_CLEAN_ROUNDS + 1, 1 << 30))
    )

    async def script(swarm: Swarm) -> dict[str, Any]:
        roles = [*[conspiracy.watch] * (peers - 1), conspiracy.corrupt]
        machines = (Machine(cost=_COST, prepare=role) for role in roles)
        *honest, bad = await swarm.add(dict(zip(_numbers(seed, peers), machines, strict=True)))
        trusts = [_screening(node).trust for node in honest]
        await swarm.until(lambda: rounds_of(honest[0]) >= _CLEAN_ROUNDS)
        began_s = trio.current_time()
        await swarm.until(lambda: rounds_of(honest[0]) > _CLEAN_ROUNDS)
        round_s = trio.current_time() - began_s
        blamed = set[PeerID]()
        while min(map(rounds_of, honest)) <= _CLEAN_ROUNDS + 1 or not all(
            trust.is_on_probation(bad.me) for trust in trusts
        ):
            await trio.sleep(0.25)
            blamed |= _suspected(honest)
        return {
            "rounds": round((trio.current_time() - conspiracy.began_s) / round_s, 2),
            "round_seconds": round_s,
            "means_rejected": _screening(honest[0]).rejected,
            "honest_blamed": len(blamed - {bad.me}),
        }

    return _simulate(script, seed, peers_to_start=peers)


def seats(seed: int, count: int = 8, rounds: int = 30) -> dict[str, Any]:
    """Slow machines fill the group. As many faster ones then arrive, among as many slow ones."""
    rng = random.Random(seed)
    speeds = [rng.uniform(*span) for span in ((1, 2), (3, 6), (1, 2)) for _ in range(count)]
    machines = [
        (number, Machine(cost=Cost(4 / speed)))
        for number, speed in zip(_numbers(seed, len(speeds)), speeds, strict=True)
    ]

    async def script(swarm: Swarm) -> dict[str, Any]:
        first, *_ = await swarm.add(dict(machines[:count]))
        await swarm.until(lambda: rounds_of(first))
        await swarm.add(dict(machines[count:]))
        shares: list[float] = []
        while len(shares) <= rounds:
            newest = max(swarm.nodes, key=lambda node: node.replica.version).replica.histories[0]
            seated = (
                speed
                for node, speed in zip(swarm.nodes, speeds, strict=True)
                if newest.plan and newest.plan.share_of(member_name(node.me))
            )
            shares.append(round(sum(seated) / sum(sorted(speeds)[-count:]), 3))
            await _round_after(swarm, newest.version)
        return {
            "seated_throughput_share": shares[-1],
            "seated_share_by_round": shares,
            "seated_suspected": len(_suspected(swarm.nodes)),
            "seated_seconds": trio.current_time(),
            "seated_steps": max(node.replica.version for node in swarm.nodes),
        }

    return _simulate(script, seed, peers_to_start=count, group_max=count)


def _simulate(
    script: Callable[[Swarm], Awaitable[dict[str, Any]]], seed: int, **table: Any
) -> dict[str, Any]:
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    logging.disable(logging.WARNING)
    gc.set_threshold(100_000)  # with the default, collections take half of the time
    with tempfile.TemporaryDirectory() as folder:
        run = small_run(Path(folder), steps=_STEPS, **table)
        return simulate(replace(run, seed=seed), script, _TIMEOUT_S)


async def _round_after(swarm: Swarm, version: int) -> None:
    await swarm.until(lambda: any(node.replica.version > version for node in swarm.nodes))


def _numbers(seed: int, count: int) -> range:
    return range(1000 * seed, 1000 * seed + count)


def _screening(node: Node) -> Screening:
    return cast("Screening", node.peer.defence)


def _suspected(nodes: Sequence[Node]) -> set[PeerID]:
    """Return the peers that any of these nodes gives no weight, or blames for a protocol error."""
    return {
        peer for node in nodes for peer in (*_screening(node).trust.ignored, *node.guard.faults())
    }
