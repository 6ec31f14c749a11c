"""Collective peers on a network in memory."""

from __future__ import annotations

import dataclasses
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio
from torch import Tensor

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.averaging.settings import AveragingSpec
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.run import AdamWSpec, DigitsSpec, MlpSpec, RunSpec, TrainingSpec
from murmura.swarm.collective.assembly import open_peer, parts_around
from murmura.swarm.collective.hooks import CollectiveHooks
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import RunContext
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.averaging.all_reduce import Averaged, Averager, RoundAbortedError
from murmura.swarm.runtime.calls import Guard, Rates
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.resources import open_resources
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.training.learner.task import Evaluation, open_task
from testkit import virtual_time
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.keeper import NothingKept
from testkit.fakes.signer import SeededSigner
from testkit.patience import PATIENCE_S

RUN = RunSpec(
    name="tiny",
    mode="collective",
    data=DigitsSpec(kind="digits", partitions=2),
    model=MlpSpec(kind="mlp", layers=3, width=32),
    training=TrainingSpec(batch=16, steps=60, evaluate_every=20),
    optimizer=AdamWSpec(lr=1e-2, warmup_steps=0),
    table=CollectiveSpec(
        local_steps=10, fragments=2, overlap_steps=1, outer_rate=0.7, outer_momentum=0.5
    ),
)
TASK = open_task(RUN)


class Faulty(Averager):
    """The product's, with outcomes that a test may spoil."""

    aborts: Callable[[int], bool] = staticmethod(lambda version: False)
    change: Callable[[Tensor], Tensor] = staticmethod(lambda mean: mean)

    async def average(self, key: str, version: int, *args: Any, **options: Any) -> Averaged:
        done = await super().average(key, version, *args, **options)
        if self.aborts(version):
            raise RoundAbortedError("a test wants it so", newest=version, begun=True)
        return dataclasses.replace(done, mean=self.change(done.mean))


@dataclasses.dataclass(eq=False)
class Node:
    peer: CollectivePeer
    replica: Replica
    averager: Faulty
    guard: Guard
    me: PeerID
    looks: list[Evaluation]
    scope: trio.CancelScope

    @property
    def finished(self) -> bool:
        return self.peer.core.finished and self.peer.core.state.job is None

    def outer(self) -> Tensor:
        return self.replica.outer.parameters


class Scene:
    """A run whose peers are started and ended by a test."""

    def __init__(self, network: Any, nursery: trio.Nursery, folder: Path) -> None:
        self.network, self.nursery, self.folder = network, nursery, folder
        self.nodes: list[Node] = []
        self.step_s = 0.0
        self.go = trio.Event()
        """Nobody trains before."""

    async def add(self, seed: int, *, founds: bool = False) -> Node:
        node: Node = await self.nursery.start(self._live, seed, founds)
        self.nodes.append(node)
        self.tell()
        return node

    async def pair(self) -> tuple[Node, Node]:
        """Two peers that begin together."""
        return await self.add(0, founds=True), await self.add(1)

    def tell(self) -> None:
        for node in self.nodes:
            node.peer.contacts_found(tuple(other.me for other in self.nodes))

    def kill(self, node: Node) -> None:
        node.scope.cancel()
        self.nodes.remove(node)
        self.tell()

    async def until(self, true: Callable[[], bool]) -> None:
        while not true():  # noqa: ASYNC110 - as a person looks
            await trio.sleep(0.01)

    async def _live(
        self, seed: int, founds: bool, *, task_status: Any = trio.TASK_STATUS_IGNORED
    ) -> None:
        signer = SeededSigner(seed)
        guard = Guard()
        host = self.network.join(signer.peer_id)
        shared: dict[str, Any] = {"run_key": None, "guard": guard, "rates": Rates()}
        context = RunContext(
            run=RUN,
            signer=signer,
            verify=verify_signature,
            host=host,
            directory=None,  # type: ignore[arg-type]
            options=NodeOptions(),
            founding=lambda: None,
            folder=self.folder,
            lifecycle=None,  # type: ignore[arg-type]
            checkpoints=NothingKept(),  # type: ignore[arg-type]
            refuses_work=lambda: None,
            rng=random.Random(seed),
            unix_s=lambda: 1e9,
            **shared,
        )
        limits: dict[str, Any] = {"limits": Limits(body_bytes_max=1 << 24)}
        looks: list[Evaluation] = []
        async with open_resources(host, RUN.run_id, **shared, **limits) as resources:
            batches = TASK.batches(seed, salt=b"")
            learner = await resources.compute.run_own(
                lambda: Learner(RUN, TASK, batches, seed=RUN.seed)
            )
            replica = Replica(learner, RUN.settings(CollectiveSpec))

            async def step(do: Callable[[], Any]) -> Any:
                await self.go.wait()
                await trio.sleep(self.step_s)
                return await resources.compute.run_own(do)

            def averager(*arguments, rng, **_):
                spec = AveragingSpec(gather_floor_s=0.2, gather_ceiling_s=0.8, answer_s=0.5)
                return Faulty(*arguments, spec=spec, rng=rng)

            peer = open_peer(
                context,
                resources,
                dataclasses.replace(parts_around(replica), averager=averager),
                founds=founds,
                kept=False,
                run_batch=step,
                hooks=CollectiveHooks(
                    trained=_ignore,
                    evaluated=looks.append,
                    averaged=trio.lowlevel.checkpoint,
                    finished=trio.lowlevel.checkpoint,
                    look=lambda: None,
                    left=lambda: None,
                ),
            )
            async with trio.open_nursery() as nursery:
                await nursery.start(peer.run)
                await Endpoints(host, RUN.run_id, **shared, **limits).open(peer.wire())
                task_status.started(
                    Node(
                        peer,
                        replica,
                        peer.averager,
                        guard,
                        signer.peer_id,
                        looks,
                        nursery.cancel_scope,
                    )
                )


def _ignore(trained: TrainedBatch) -> None:
    pass


@asynccontextmanager
async def open_scene(folder: Path) -> AsyncIterator[Scene]:
    async with MemoryNetwork.open() as network, trio.open_nursery() as nursery:
        yield Scene(network, nursery, folder)
        nursery.cancel_scope.cancel()


def play(folder: Path, script: Callable[[Scene], Awaitable[None]]) -> None:
    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with open_scene(folder) as scene:
                await script(scene)

    virtual_time.run(main)
