"""One run of real peers with one outer method, in virtual time."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

import torch
import trio

from benchmarks.virtual.swarm import Machine, Swarm, simulate
from murmura.protocols.run import RunSpec

PEERS: Final = 8


@dataclass(frozen=True, slots=True)
class Outcome:
    loss: float
    seconds: float
    rounds: int
    bytes_up: int
    bytes_down: int
    """Per peer, with all protocol messages."""


def train(run: RunSpec, method: str, upload_bytes_s: float | None = None) -> Outcome:
    torch.set_num_threads(1)

    async def script(swarm: Swarm) -> Outcome:
        nodes = await swarm.add(dict.fromkeys(range(PEERS), Machine(upload_bytes_s=upload_bytes_s)))
        await swarm.until(lambda: any(node.peer.finished for node in nodes))
        first = next(node for node in nodes if node.peer.finished)
        return Outcome(
            loss=round(first.loss, 4),
            seconds=trio.current_time(),
            rounds=first.peer.core.rounds,
            bytes_up=sum(node.rates.sent_bytes for node in nodes) // PEERS,
            bytes_down=sum(node.rates.received_bytes for node in nodes) // PEERS,
        )

    table = replace(run.table, method=method, codec="e3m0", peers_to_start=PEERS)
    return simulate(
        replace(run, table=table, training=replace(run.training, evaluate_every=0)), script
    )
