"""More real peers than one group holds, in virtual time, while members die and new peers arrive."""

from __future__ import annotations

import gc
import statistics
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
import trio

from murmura.protocols.collective.recipe import Cost
from murmura.protocols.run import RunSpec
from testkit.virtual.runs import new_file, parsed
from testkit.virtual.swarm import Machine, Node, Swarm, simulate

_STEPS: Final = 160
_KILLS: Final = 4
_TINY: Final = {"layers": 1, "width": 32, "heads": 2, "evaluation_samples": 64}
_MACHINE: Final = Machine(cost=Cost(sample_s=1.0))


def figures(data: Path, peers: int, seats: int) -> tuple[dict[str, Any], dict[str, bool]]:
    """Compare the run with one that has an eighth of the peers, or two groups. Return figures and bounds."""
    gc.set_threshold(100_000)  # with the default, collections take half of the time
    run = parsed(new_file(data, _TINY, context=32, tokens=_STEPS * 8 * 32))
    run = replace(run, table=replace(run.table, group_max=seats))
    few, many = (under_churn(run, count, _KILLS) for count in (max(2 * seats, peers // 8), peers))
    ratio = round(many["member_bytes_per_round"] / few["member_bytes_per_round"], 2)
    return {"crowd": [few, many], "crowd_traffic_ratio": ratio}, {
        "crowd_final_models": few["final_models"] == many["final_models"] == 1,
        "crowd_traffic_ratio": ratio <= 1.25,
    }


def under_churn(run: RunSpec, peers: int, kills: int) -> dict[str, Any]:
    """At even intervals, kill the longest-serving member and add a new peer."""
    torch.set_num_threads(1)

    async def script(swarm: Swarm) -> dict[str, Any]:
        await swarm.add({0: _MACHINE})
        everybody = [*swarm.nodes, *await swarm.add(dict.fromkeys(range(1, peers), _MACHINE))]
        for kill in range(1, kills + 1):
            step = kill * run.training.steps // (kills + 2)
            await swarm.until(lambda: _leader(swarm).replica.version >= step)  # noqa: B023
            swarm.kill(_leader(swarm))
            everybody += await swarm.add({peers + kill: _MACHINE})
        await swarm.until(lambda: any(node.peer.finished for node in swarm.nodes))
        trained_s = trio.current_time()
        sent = {node: node.rates.sent_bytes for node in everybody}
        members = [node for node in everybody if node.peer.core.state.rounds]
        reserve = [node for node in everybody if node not in members]
        await swarm.finish(swarm.nodes)
        weights = {node.replica.outer.parameters.numpy().tobytes() for node in swarm.nodes}
        return {
            "peers": peers,
            "peers_that_trained": len(members),
            "final_models": len(weights),
            "loss": round(swarm.nodes[0].loss, 4),
            "seconds_to_train": trained_s,
            "seconds_until_all_have_the_model": trio.current_time(),
            "member_bytes_per_round": sum(sent[node] for node in members)
            // sum(node.peer.core.state.rounds for node in members),
            "reserve_bytes_per_second": round(
                statistics.fmean(map(sent.__getitem__, reserve)) / trained_s
            ),
        }

    return simulate(replace(run, training=replace(run.training, evaluate_every=0)), script)


def _leader(swarm: Swarm) -> Node:
    return max(swarm.nodes, key=lambda node: (node.replica.version, node.peer.core.state.rounds))
