"""Peers with the product's cores, shells, averager and wire format, on the tests' in-memory network.

The DHT is left out: `Swarm` tells the peers of each other.
"""

from __future__ import annotations

import functools
import math
import random
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar, cast
from unittest import mock

import trio
import trio.testing

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.ledger import Ledger
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.replies import Hello
from murmura.swarm.collective.assembly import choose_parts, open_peer
from murmura.swarm.collective.hooks import CollectiveHooks
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import RunContext
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.runtime.calls import Caller, Guard, Rates
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.training.learner.task import Task, open_task
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.keeper import NothingKept
from testkit.fakes.signer import SeededSigner
from testkit.virtual.machine import TimedLearner, VirtualThread, run_inline

T = TypeVar("T")
COST: Final = Cost(sample_s=0.05)
_LIMITS: Final = Limits(body_bytes_max=1 << 24)
_POLL_S: Final = 0.25


class _Accepted(Ledger):
    """Sums each member's accepted samples."""

    def __init__(self) -> None:
        super().__init__()
        self.totals = Counter[PeerID]()

    def accept(self, step: int, samples: Mapping[PeerID, float]) -> None:
        self.totals.update({peer: int(count) for peer, count in samples.items()})


@dataclass(eq=False, slots=True)
class Node:
    me: PeerID
    peer: CollectivePeer
    replica: Replica
    learner: TimedLearner
    averager: Averager
    guard: Guard
    rates: Rates
    accepted: Counter[PeerID]
    """Samples by member, in the rounds that this node has applied."""
    scope: trio.CancelScope

    @property
    def loss(self) -> float:
        return self.learner.evaluate_on(self.replica.outer.parameters).loss


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    cost: Cost = COST
    upload_bytes_s: float | None = None
    data: str = ""
    """Its own, in a run with each member's own data."""
    prepare: Callable[[Node], None] = lambda node: None
    """Called before the node starts."""
    restore: Callable[[Replica], None] | None = None
    """Loads a checkpoint."""


class Swarm:
    def __init__(
        self, run: RunSpec, network: MemoryNetwork, nursery: trio.Nursery, folder: Path
    ) -> None:
        self.run = run
        self.network = network
        self.nodes: list[Node] = []
        self.latency_s = 0.005
        self._nursery = nursery
        self._folder = folder
        self._task = functools.cache(
            lambda path: open_task(run, path=path, kept_in=Path(tempfile.mkdtemp(dir=folder)))
        )

    async def add(self, machines: Mapping[int, Machine]) -> list[Node]:
        """Start a node for each number, which is the seed of its identity. The first ones found the run."""
        founds = not self.nodes
        known = len(self.nodes)
        for number, machine in machines.items():
            node = cast("Node", await self._nursery.start(self._live, number, machine, founds))
            for other in self.nodes:
                self.network.link(node.me, other.me).delay_s = self.latency_s
            self.nodes.append(node)
        self._introduce()
        return self.nodes[known:]

    def kill(self, node: Node) -> None:
        node.scope.cancel()
        self.network.crash(node.me)
        self.nodes.remove(node)
        self._introduce()

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():  # noqa: ASYNC110 - the peers have no such event
            await trio.sleep(_POLL_S)

    async def finish(self, nodes: Sequence[Node]) -> None:
        await self.until(lambda: all(node.peer.finished for node in nodes))

    def _introduce(self) -> None:
        for node in self.nodes:
            node.peer.contacts_found(tuple(other.me for other in self.nodes))

    def _learner(self, number: int, machine: Machine) -> TimedLearner:
        task: Task = self._task(machine.data)
        batches = task.batches(number, salt=b"%d" % number)
        learner = TimedLearner(self.run, task, batches, seed=self.run.seed, quota=task.quota)
        learner.thread = VirtualThread()
        learner.cost = machine.cost
        return learner

    async def _live(
        self, number: int, machine: Machine, founds: bool, *, task_status: trio.TaskStatus[Node]
    ) -> None:
        run = self.run
        signer = SeededSigner(number)
        ledger = _Accepted()
        host = self.network.join(signer.peer_id)
        rng = random.Random(f"{run.seed}:{number}")
        guard = Guard()
        rates = Rates(upload_bytes_per_s=machine.upload_bytes_s)
        shared: dict[str, Any] = {"run_key": None, "guard": guard, "rates": rates}
        unused: dict[str, Any] = dict.fromkeys(("directory", "lifecycle", "founding"))
        context = RunContext(
            run=run,
            signer=signer,
            verify=verify_signature,
            host=host,
            options=NodeOptions(),
            folder=self._folder,
            refuses_work=lambda: None,
            rng=rng,
            unix_s=trio.current_time,
            contributions=ledger,
            checkpoints=cast("Any", NothingKept()),
            **shared,
            **unused,
        )
        learner = self._learner(number, machine)
        parts = choose_parts(learner, run, context.me)
        replica = parts.replica
        if machine.restore:
            machine.restore(replica)
        caller = Caller(host, hello=Hello(run=run.run_id), limits=_LIMITS, **shared)
        resources = Resources(caller, cast("Any", learner.thread), cast("Any", VirtualThread()))
        hooks = CollectiveHooks(
            trained=_ignore,
            evaluated=_ignore,
            look=_ignore,
            left=_ignore,
            averaged=trio.lowlevel.checkpoint,
            finished=trio.lowlevel.checkpoint,
        )
        kept = bool(machine.restore)
        peer = open_peer(context, resources, parts, hooks, founds=founds, kept=kept)
        async with trio.open_nursery() as nursery:
            node = Node(
                context.me,
                peer,
                replica,
                learner,
                peer.averager,
                guard,
                rates,
                ledger.totals,
                nursery.cancel_scope,
            )
            machine.prepare(node)
            await nursery.start(caller.run)
            await Endpoints(host, run.run_id, limits=_LIMITS, **shared).open(peer.wire())
            await nursery.start(peer.run)
            task_status.started(node)


def _ignore(*_: object) -> None:
    pass


def rounds_of(node: Node) -> int:
    return node.peer.core.state.rounds


def simulate(run: RunSpec, script: Callable[[Swarm], Awaitable[T]], timeout_s: float = 3600.0) -> T:
    """Run a script in virtual time, reproducibly. Raises trio.TooSlowError."""

    async def main(folder: Path) -> T:
        with trio.fail_after(timeout_s):
            async with MemoryNetwork.open() as network, trio.open_nursery() as nursery:
                result = await script(Swarm(run, network, nursery, folder))
                nursery.cancel_scope.cancel()
        return result

    with tempfile.TemporaryDirectory() as folder:
        return run_virtually(main, Path(folder), seed=run.seed)


def run_virtually(main: Callable[..., Awaitable[T]], *args: Any, seed: int) -> T:
    """`trio.run` with a virtual clock, a seeded scheduler and no threads."""
    with (
        mock.patch("trio.to_thread.run_sync", run_inline),
        mock.patch("trio._path.run_sync", run_inline),
        # Scoring has a limit in real time, which would make the result depend on the machine.
        mock.patch("murmura.swarm.training.answers.sampled.SECONDS_MIN", math.inf),
        # trio's hooks for a seeded scheduler, which pytest-trio uses too.
        mock.patch("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True),
        mock.patch("trio._core._run._r", random.Random(seed)),
    ):
        return trio.run(main, *args, clock=trio.testing.MockClock(autojump_threshold=0))
