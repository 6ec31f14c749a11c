"""Gossip peers on a network in memory."""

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
from murmura.protocols.frames import Limits
from murmura.protocols.gossip.messages import (
    Push,
    PushAnswer,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.run import DigitsSpec, MlpSpec, RunSpec, SgdSpec, TrainingSpec
from murmura.protocols.wire.replies import Hello
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GOSSIP_SERVICE, GossipHooks, GossipPeer
from murmura.swarm.mode import RunContext
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.calls import Caller, Guard, Rates
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.resources import open_resources
from murmura.swarm.runtime.tensors.wire import to_wire
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit import virtual_time
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner
from testkit.patience import PATIENCE_S

RUN = RunSpec(
    name="tiny",
    mode="gossip",
    data=DigitsSpec(kind="digits"),
    model=MlpSpec(kind="mlp", layers=2, width=16),
    optimizer=SgdSpec(kind="sgd"),
    training=TrainingSpec(batch=8, steps=100_000, evaluate_every=0),
    table=GossipSpec(batch_every_s=0.05),
)
TASK = open_task(RUN)


class Scene:
    """One peer of a run, and a neighbour that is a test's puppet."""

    def __init__(
        self, peer: GossipPeer, models: Models, guard: Guard, caller: Caller, own: PeerID
    ) -> None:
        self.peer = peer
        self.models = models
        self.guard = guard
        self.caller = caller
        self.own = own
        self.sequence = 0

    def push(self, **changes: Any) -> Push:
        self.sequence += 1
        push = Push(
            epoch=1,
            sequence=self.sequence,
            part=0,
            layout=self.models.layout.digest,
            trained=1,
            averages=0,
        )
        return dataclasses.replace(push, **changes)

    def model(self) -> Tensor:
        return self.models.learner.flat.detach().clone()

    async def verdict(self, push: Push, *bodies: Tensor) -> str:
        answer = await self.caller.call(
            self.own,
            GOSSIP_SERVICE,
            encode_message(push),
            [to_wire(body) for body in bodies],
            deadline_s=10.0,
        )
        told = decode_message_untrusted(answer.message)
        assert isinstance(told, PushAnswer)
        return told.verdict

    @property
    def faults(self) -> int:
        return sum(self.guard.faults().values())


@asynccontextmanager
async def open_scene(tmp_path: Path, *, known: bool = True) -> AsyncIterator[Scene]:
    own, other = SeededSigner(1), SeededSigner(2)
    guard = Guard()
    async with MemoryNetwork.open() as network, trio.open_nursery() as nursery:
        host, stranger = network.join(own.peer_id), network.join(other.peer_id)
        shared: dict[str, Any] = {"run_key": None, "guard": guard, "rates": Rates()}
        context = RunContext(
            run=RUN,
            signer=own,
            verify=verify_signature,
            host=host,
            directory=None,  # type: ignore[arg-type]
            options=NodeOptions(),
            founding=lambda: None,
            folder=tmp_path,
            lifecycle=None,  # type: ignore[arg-type]
            checkpoints=None,  # type: ignore[arg-type]
            refuses_work=lambda: None,
            rng=random.Random(0),
            unix_s=lambda: 1e9,
            **shared,
        )
        limits: dict[str, Any] = {"limits": Limits()}
        async with open_resources(host, RUN.run_id, **shared, **limits) as resources:
            learner = await resources.compute.run_own(
                lambda: Learner(RUN, TASK, TASK.batches(0, salt=b""), seed=1)
            )
            models = Models(learner, RUN.settings(GossipSpec))
            peer = GossipPeer(
                context,
                resources,
                models,
                epoch=1,
                founds=True,
                hooks=GossipHooks(
                    trained=lambda trained, evaluation: None,
                    evaluated=lambda evaluation: None,
                    averaged=lambda averaging: None,
                    rolled_back=lambda: None,
                    stepped=trio.lowlevel.checkpoint,
                    look=lambda: None,
                    left=lambda: None,
                ),
            )
            await nursery.start(peer.run)
            await Endpoints(host, RUN.run_id, **shared, **limits).open(peer.wire())
            if known:
                peer.contacts_found((other.peer_id,))
            caller = Caller(stranger, hello=Hello(run=RUN.run_id))
            await nursery.start(caller.run)
            yield Scene(peer, models, guard, caller, own.peer_id)
            nursery.cancel_scope.cancel()


def play(tmp_path: Path, script: Callable[[Scene], Awaitable[None]], *, known: bool = True) -> None:
    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with open_scene(tmp_path, known=known) as scene:
                await script(scene)

    virtual_time.run(main)
