"""One volunteer's node through all of its lives.

The mode, checkpoints and amendment store are the product's. The DHT and the links are the
tests' fakes, and threads are simulated.
"""

from __future__ import annotations

import dataclasses
import random
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, cast

import trio

from murmura.node.daemon.training.phase_start import begins_phase
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.identity import verify_signature
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.node.stored.run.begun import StartMarker
from murmura.node.stored.run.membership import Membership
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.network.records import Statement
from murmura.protocols.wire.replies import Hello
from murmura.swarm.collective.mode import CollectiveMode
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import Progress, RunContext
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.calls import Caller, Guard, Rates
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Batches, Evaluation, Task
from testkit.fakes.directory import MemoryDht, MemoryDirectory
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner
from testkit.virtual.machine import TimedLearner, VirtualThread
from testkit.virtual.swarm import run_virtually
from testkit.world.disk import Disks
from tests.swarm.bare_modes.corpus import at_small_scale
from tests.swarm.bare_modes.runs import Setting
from tests.swarm.bare_modes.supply import Supply

CONFIG: Final = NodeConfig(checkpoints_kept=2, checkpoints_older_mb=0)
_DRAIN_S: Final = 26.0


@dataclasses.dataclass(frozen=True, slots=True)
class World:
    setting: Setting
    network: MemoryNetwork
    nursery: trio.Nursery
    folder: Path
    disks: Disks
    dht: MemoryDht = dataclasses.field(default_factory=MemoryDht)


def in_world(setting, script):
    """Run a script in virtual time, reproducibly."""
    disks = Disks()

    async def main(folder):
        async with MemoryNetwork.open() as network, trio.open_nursery() as nursery:
            result = await script(World(setting, network, nursery, folder, disks))
            nursery.cancel_scope.cancel()
        return result

    with tempfile.TemporaryDirectory() as folder, disks.installed(), at_small_scale():
        return run_virtually(main, Path(folder), seed=setting.run.seed)


class Volunteer:
    """A state directory, and the node that runs in it now and then."""

    def __init__(self, world: World, number: int, cost: Cost) -> None:
        self.world = world
        self.number = number
        self.cost = cost
        self.signer = SeededSigner(1000 * world.setting.run.seed + number)
        self.me = self.signer.peer_id
        run = world.setting.run
        self.store = Store(world.folder / str(number) / str(run.run_id), run)
        self.store.folder.mkdir(parents=True)
        self.guard = Guard()
        self.lives = 0
        self.is_online = False

    def __str__(self) -> str:
        return "abcdefgh"[self.number]

    @property
    def replica(self) -> Replica | None:
        return self.mode._model if self.is_online else None

    @property
    def version(self) -> int:
        """The step of its outer state."""
        if (replica := self.replica) is None:
            return 0
        return min(max(replica.version, self.run.first_step), self.run.training.steps)

    def start(self) -> None:
        world = self.world
        self.lives += 1
        self.is_online = True
        self.store.enter_scheduled()
        self.run = self.store.active().run
        self.checkpoints = Checkpoints(CONFIG, self.store.folder, self.run.run_id)
        self._directory = PartitionedDirectory(world, self.signer)
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._compute = SimulatedThread()
        self._begun = StartMarker(self.run, self.store.folder, self._directory)
        self._machine = self._new_machine()
        self._membership = Membership(
            self.run.run_id,
            self.store.folder,
            world.setting.run,
            run_key=None,
            addresses=(),
            first=False,
        )
        self._membership.amend(self.run)
        self._supply = None
        if world.setting.corpus:
            place = "" if self.number and world.setting.shares_shards else str(world.setting.corpus)
            self._supply = Supply(
                self._machine, self._membership, self.checkpoints.room, world.network, place=place
            )
        context = self._new_context()
        self.mode = _Mode(context, self)
        world.nursery.start_soon(self._live, context)

    def new_learner(self, task: Task, batches: Batches, seed: int) -> Learner:
        """Return a learner that charges its steps to the virtual clock."""
        learner = _Learner(self.run, task, batches, seed=seed, quota=task.quota)
        learner.thread = self._compute
        learner.cost = self.cost
        return learner

    def _new_machine(self) -> Any:
        """Return the parts of a daemon's `Machine` that the mode's services use."""
        setting = self.world.setting
        return SimpleNamespace(
            config=dataclasses.replace(CONFIG, share_text=setting.shares_shards),
            directory=self._directory,
            host=self.world.network.join(self.me),
            guard=self.guard,
            peer_id=self.me,
            rng=random.Random(self.number),
        )

    def _new_context(self) -> RunContext:
        return RunContext(
            run=self.run,
            signer=self.signer,
            verify=verify_signature,
            host=self._machine.host,
            directory=self._directory,
            guard=self.guard,
            rates=Rates(),
            run_key=None,
            options=NodeOptions(data=self.world.setting.texts[self.number]),
            founding=self._founds,
            has_begun=self._begun.without_us,
            feed=self._supply.shards.feed if self._supply else None,
            folder=self.store.folder,
            lifecycle=IgnoredLifecycle(),
            refuses_work=lambda: None,
            checkpoints=self.checkpoints,
            rng=random.Random(f"{self.me}:{self.lives}"),
            unix_s=trio.current_time,
        )

    async def stop(self) -> None:
        """Drain and save, as after Ctrl-C."""
        await self.mode.drain(_DRAIN_S)
        await self.checkpoints.save_last(self.mode.parts(), cast("Any", self._compute))
        await self.kill()

    async def kill(self) -> None:
        self.is_online = False
        self._scope.cancel()
        self._directory.crash()
        self.world.network.crash(self.me)
        await self._ended.wait()

    def progress(self) -> Progress:
        progress = self.mode.progress()
        return self._supply.shards.annotate(progress) if self._supply else progress

    async def _founds(self) -> bool:
        if self.run.phase_id == self.run.run_id:
            is_chosen = (self.number, self.lives) == (0, 1)
        else:
            is_chosen = await begins_phase(self._machine, self._membership, self.checkpoints)
        await self._begun.look()
        return is_chosen and self._begun.begin_here()

    async def _live(self, context: RunContext) -> None:
        mode = self.mode
        ended = self._ended
        phase = self.run.phase_id
        shared: dict[str, Any] = {"guard": self.guard, "rates": context.rates, "run_key": None}
        caller = Caller(context.host, hello=Hello(run=phase), limits=mode.limits, **shared)
        resources = Resources(caller, cast("Any", self._compute), cast("Any", SimulatedThread()))
        with self._scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(caller.run)
                await nursery.start(self.checkpoints.run)
                nursery.start_soon(self._begun.run, mode.progress)
                if self._supply:
                    nursery.start_soon(self._supply.run)
                self.checkpoints.best.restore()
                nursery.start_soon(self.checkpoints.keep_retrying, mode.parts, resources.compute)
                await nursery.start(mode.run, resources)
                await Endpoints(context.host, phase, limits=mode.limits, **shared).open(mode.wire())
        ended.set()


class _Mode(CollectiveMode):
    """Charges its steps to the virtual clock."""

    def __init__(self, context: RunContext, volunteer: Volunteer) -> None:
        super().__init__(context)
        self._volunteer = volunteer

    def _build_learner(self, task: Task, batches: Batches, *_: Any) -> Learner:
        return self._volunteer.new_learner(task, batches, self._seed)


class _Learner(TimedLearner):
    def evaluate(self, *, writes: bool = False) -> Evaluation:
        return super().evaluate()  # samples are limited by the real clock


class SimulatedThread(VirtualThread):
    device = "cpu"
    spare_bytes = None
    speedups = NO_SPEEDUPS
    run = VirtualThread.run_own

    def __init__(self) -> None:
        super().__init__()
        self.interrupted = trio.Event()
        self.at_close: list[Callable[[], None]] = []


class PartitionedDirectory(MemoryDirectory):
    """Records from across a partition are not renewed, and so expire."""

    def __init__(self, world: World, signer: SeededSigner) -> None:
        super().__init__(world.dht, signer)
        self._network = world.network
        world.dht.directories.append(self)

    def _read_untrusted(self, key: str) -> list[Statement]:
        found = super()._read_untrusted(key)
        return [each for each in found if not self._network.link(self.peer_id, each.owner).cut]


class IgnoredLifecycle:
    def needs_state(self, service: str, reason: str) -> None:
        pass

    def has_state(self, service: str, reason: str) -> None:
        pass
