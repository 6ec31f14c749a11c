"""Peers of one verified run on the network in memory: real rounds, real recomputing, real signatures."""

from __future__ import annotations

import functools
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.averaging.settings import AveragingSpec
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.run import (
    AdamWSpec,
    DigitsSpec,
    MlpSpec,
    RunSpec,
    SecuritySpec,
    TrainingSpec,
)
from murmura.protocols.verification.evidence import Proven, examine_untrusted
from murmura.swarm.collective.assembly import choose_parts, open_peer
from murmura.swarm.collective.hooks import CollectiveHooks
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.verification.verifier import Verifier
from murmura.swarm.mode import RunContext
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.runtime.calls import Guard, Rates
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.resources import open_resources
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit import virtual_time
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.keeper import NothingKept
from testkit.fakes.signer import SeededSigner
from testkit.patience import PATIENCE_S

SPEC = CollectiveSpec(
    local_steps=3, outer_rate=0.7, outer_momentum=0.5, aggregate="clip", peers_to_start=3
)
RUN = RunSpec(
    name="verified",
    mode="collective",
    data=DigitsSpec(kind="digits", partitions=2),
    model=MlpSpec(kind="mlp", layers=2, width=16),
    training=TrainingSpec(batch=16, steps=100_000, evaluate_every=0),
    optimizer=AdamWSpec(lr=1e-2, warmup_steps=0),
    table=SPEC,
    security=SecuritySpec(verify=True),
)
TASK = open_task(RUN)
AVERAGING = AveragingSpec(
    gather_floor_s=0.2,
    gather_ceiling_s=3.0,
    answer_s=2.0,
    exchange_floor_s=1.0,
    exchange_ceiling_s=15.0,
)
_STEP_S = 0.03
"""Added to each local step: a round takes longer than recomputing one."""


@dataclass(frozen=True)
class Kind:
    """What a peer is made of: the product's parts, or one that cheats."""

    tamper: Callable[[Replica], None] = lambda replica: None
    verifier: type[Verifier] = Verifier
    averager: type[Averager] = Averager


HONEST = Kind()


@dataclass(eq=False)
class Node:
    peer: CollectivePeer
    replica: Replica
    verifier: Verifier
    guard: Guard
    me: PeerID
    proven: list[Proven]
    """By evidence that this peer has found itself, and that binds it."""
    scope: trio.CancelScope


class Swarm:
    """All peers of the run, and the network between them."""

    def __init__(self, network: MemoryNetwork, nursery: trio.Nursery, folder: Path) -> None:
        self.network, self.nursery, self.folder = network, nursery, folder
        self.nodes: list[Node] = []

    async def add(self, seed: int, kind: Kind = HONEST) -> Node:
        """Let a peer come, known to nobody yet."""
        node: Node = await self.nursery.start(self._live, seed, kind)
        self.nodes.append(node)
        return node

    @property
    def present(self) -> list[Node]:
        """Return those that are not banned."""
        return [node for node in self.nodes if not node.scope.cancel_called]

    def meet(self) -> None:
        """Tell everybody of all the others, as a directory does."""
        for node in self.present:
            node.peer.contacts_found(tuple(other.me for other in self.present))

    def ban(self, peer: PeerID) -> None:
        """Nobody speaks with it any more, as where nodes hear of evidence."""
        for node in self.present:
            if node.me == peer:
                node.scope.cancel()
                self.network.crash(peer)
        self.meet()

    async def until(self, true: Callable[[], bool]) -> None:
        while not true():  # noqa: ASYNC110 - as a person looks
            await trio.sleep(0.01)

    @property
    def liars_found(self) -> set[PeerID]:
        return {proven.offender for node in self.nodes for proven in node.proven}

    async def _live(
        self, seed: int, kind: Kind, *, task_status: Any = trio.TASK_STATUS_IGNORED
    ) -> None:
        signer, guard, proven = SeededSigner(seed), Guard(), list[Proven]()
        host = self.network.join(signer.peer_id)
        shared: dict[str, Any] = {"run_key": None, "guard": guard, "rates": Rates()}
        limits: dict[str, Any] = {"limits": Limits(body_bytes_max=1 << 24)}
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
        async with open_resources(host, RUN.run_id, **shared, **limits) as resources:
            compute, batches = resources.compute, TASK.batches(0, salt=b"")
            learner = await compute.run_own(lambda: Learner(RUN, TASK, batches, seed=RUN.seed))
            parts = await compute.run_own(choose_parts, learner, RUN, signer.peer_id)
            replica = parts.replica
            await compute.run_own(kind.tamper, replica)

            def judges() -> set[PeerID]:
                return {node.me for node in self.present if peer.defence.is_used(node.me)}

            def note(raw: bytes) -> None:
                found = examine_untrusted(raw, RUN.run_id, verify_signature)
                if found.binds(judges()):
                    proven.append(found)
                    self.ban(found.offender)

            def verifier(*arguments, **options):
                """The founders are judges from the start, and may join a round with any work."""
                for name in ("steps_min", "young", "is_last"):
                    del options[name]
                signed = self.folder / f"signed{seed}"
                options |= {"signed": signed, "proven": note, "judges": judges}
                return kind.verifier(*arguments, **options)

            def averager(*arguments, committer, **_):
                return kind.averager(
                    *arguments,
                    clips=True,
                    committer=committer,
                    spec=AVERAGING,
                    rng=random.Random(seed),
                    chunk_elements=500,
                )

            defence = functools.partial(parts.defence, verifier=verifier)

            async def step(do: Callable[[], Any]) -> Any:
                await trio.sleep(_STEP_S)
                return await compute.run_own(do)

            peer = open_peer(
                context,
                resources,
                replace(parts, defence=defence, averager=averager),
                founds=seed == 0,
                kept=False,
                run_batch=step,
                hooks=CollectiveHooks(
                    trained=lambda trained: None,
                    evaluated=lambda evaluation: None,
                    averaged=trio.lowlevel.checkpoint,
                    finished=trio.lowlevel.checkpoint,
                    look=lambda: None,
                    left=lambda: None,
                ),
            )
            async with trio.open_nursery() as nursery:
                await Endpoints(host, RUN.run_id, **shared, **limits).open(peer.wire())
                await nursery.start(peer.run)
                scope = nursery.cancel_scope
                task_status.started(
                    Node(
                        peer, replica, peer.defence.committer, guard, signer.peer_id, proven, scope
                    )
                )


def play(folder: Path, script: Callable[[Swarm], Awaitable[None]]) -> None:
    """Run a test with an empty network."""

    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with MemoryNetwork.open() as network, trio.open_nursery() as nursery:
                await script(Swarm(network, nursery, folder))
                nursery.cancel_scope.cancel()

    virtual_time.run(main)
