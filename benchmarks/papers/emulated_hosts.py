"""Two ways to train one emulated model on the same hosts, in virtual time.

Only the hosts' computation takes time, and bandwidth is unlimited. In both, a backward pass
recomputes its forward pass.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import Final

import torch
import trio
from torch import Tensor, nn

from murmura.moe.calls.peer import PeerSettings
from murmura.moe.trunk.layer import RemoteMixtureOfExperts
from murmura.protocols.moe.uid import Grid
from testkit.moe.nodes import SGD, WIDTH, Node, in_thread, nodes

HOSTS: Final = 4
"""Also the number of layers."""
FORWARD_S: Final = 0.02
"""For one batch in one layer. hivemind's manual reports about this for 2,048 rows on a 1080 Ti."""
BACKWARD_S: Final = 3 * FORWARD_S
_K: Final = 2
_GRIDS: Final = [Grid(f"ffn{layer}", (2, 4)) for layer in range(HOSTS)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    in_flight: int
    """Batches: one per trainer of the mixture, or the microbatches of a pipeline's step."""
    round_trip_s: float
    steps: int = 5


async def model_parallel(load: Load) -> float:
    """Return the batches per second of an ideal synchronous pipeline with one layer per host."""
    hosts = [trio.StrictFIFOLock() for _ in range(HOSTS)]

    async def microbatch() -> None:
        for route, seconds in (hosts, FORWARD_S), (hosts[::-1], BACKWARD_S):
            for host in route:
                if host is not route[0]:
                    await trio.sleep(load.round_trip_s / 2)
                async with host:
                    await trio.sleep(seconds)

    started_s = trio.current_time()
    async with trio.open_nursery() as step:
        for _ in range(load.in_flight):
            step.start_soon(microbatch)
    return load.in_flight / (trio.current_time() - started_s)


async def dmoe(load: Load) -> float:
    """Return the batches per second of the product's layers, search, calls and expert servers.

    Run it with `testkit.world.system.simulate`, whose threads sleep in virtual time.
    """
    async with nodes(HOSTS + load.in_flight, settings=PeerSettings()) as (network, members):
        hosts, trainers = members[:HOSTS], members[HOSTS:]
        for host, trainer in product(hosts, trainers):
            network.link(host.me, trainer.me).delay_s = load.round_trip_s / 2
        for index, uid in enumerate(uid for grid in _GRIDS for uid in grid.uids()):
            await hosts[index % HOSTS].peer.host(uid, _TimedExpert, SGD, row=(WIDTH,))
        await trio.sleep(1.0)  # for the announcements
        started_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for trainer in trainers:
                nursery.start_soon(in_thread, _train, trainer, load.steps)
        return _batches_trained(hosts) / (trio.current_time() - started_s)


class _TimedExpert(nn.Linear):
    """One row stands for a whole batch, so a host gains nothing from joining requests."""

    def __init__(self) -> None:
        super().__init__(WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(len(x) * (BACKWARD_S if x.requires_grad else FORWARD_S) / _K)
        return super().forward(x)


def _train(trainer: Node, steps: int) -> None:
    layers = [RemoteMixtureOfExperts(trainer.peer.network, grid, WIDTH, k=_K) for grid in _GRIDS]
    for _ in range(steps):
        x = torch.randn(1, WIDTH)
        for layer in layers:
            x = x + layer(x)
        torch.autograd.backward(x.square().mean())


def _batches_trained(hosts: Sequence[Node]) -> float:
    """Count at the hosts, because a layer skips the experts that are late or busy."""
    done = sum(expert.stats.backward_rows for host in hosts for expert in host.peer.server.hosted)
    return done / (len(_GRIDS) * _K)
