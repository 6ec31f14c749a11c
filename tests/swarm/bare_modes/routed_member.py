"""One member of a routed run through all of its lives."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from typing import Any, Final, cast

import trio

from murmura.node.machine.host.identity import verify_signature
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.routed.card import Card
from murmura.protocols.wire.replies import Hello
from murmura.swarm.inputs.files.manifests import FILES_SERVICE
from murmura.swarm.mode import RunContext
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.routed.mode import RoutedMode
from murmura.swarm.routed.store import ExpertStore
from murmura.swarm.runtime.calls import Caller, Guard, Rates
from murmura.swarm.runtime.calls.endpoints import Endpoint, Endpoints
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.training.learner.model import TrainedBatch
from testkit.fakes.signer import SeededSigner
from testkit.world.inputs import write_faq
from tests.swarm.bare_modes.routed_run import STEPS
from tests.swarm.bare_modes.volunteer import (
    CONFIG,
    IgnoredLifecycle,
    PartitionedDirectory,
    SimulatedThread,
    World,
)

STEP_S: Final = 5.0
SETTLE_S: Final = STEPS * STEP_S + 70.0
"""After this long, members have trained, retried and exchanged what they can."""
_DRAIN_S: Final = 16.0
_START_UNIX_S: Final = 1.8e9


class Member:
    """A state directory and a data file, and the node that runs on them now and then."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.number = number
        self.signer = SeededSigner(1000 * world.setting.run.seed + number)
        self.me = self.signer.peer_id
        self.folder = world.folder / str(number)
        self.folder.mkdir()
        self.store = ExpertStore(self.folder)
        self.data = self.folder.with_suffix(".jsonl")
        self.backup = self.folder.with_suffix(".backup")
        self.access = Access()
        self.guard = Guard()
        self.is_online = False
        self.steps_trained = 0
        self.edition = 0
        write_faq(self.data, number, self.edition)

    def __str__(self) -> str:
        return "abcdefgh"[self.number]

    @property
    def mode(self) -> RoutedMode | None:
        """None while it is offline."""
        return self.node if self.is_online else None

    def experts(self) -> dict[PeerID, Card]:
        """Return the experts with which `murmura chat` would answer."""
        return {card.author: card for card in self.store.cards() if self.store.path(card).is_file()}

    def correct_data(self) -> None:
        self.edition += 1
        write_faq(self.data, self.number, self.edition)

    def back_up(self) -> None:
        shutil.rmtree(self.backup, ignore_errors=True)
        shutil.copytree(self.folder, self.backup)

    def restore(self) -> None:
        shutil.rmtree(self.folder)
        shutil.copytree(self.backup, self.folder)

    async def start(self) -> None:
        world = self.world
        run = self.world.setting.run
        self.checkpoints = Checkpoints(CONFIG, self.folder, run.run_id)
        self._directory = PartitionedDirectory(world, self.signer)
        self._compute: Any = _Compute(self)
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        context = RunContext(
            run=run,
            signer=self.signer,
            verify=verify_signature,
            host=world.network.join(self.me),
            directory=self._directory,
            guard=self.guard,
            rates=Rates(),
            run_key=None,
            options=NodeOptions(data=str(self.data)),
            founding=trio.sleep_forever,
            folder=self.folder,
            lifecycle=IgnoredLifecycle(),
            refuses_work=lambda: None,
            checkpoints=self.checkpoints,
            rng=random.Random(self.number),
            unix_s=lambda: _START_UNIX_S + trio.current_time(),
            name=str(self),
            excludes=lambda peer: peer != self.me and self.access.refuses(peer),
        )
        self.node = RoutedMode(context)
        await world.nursery.start(self._live, context)
        self.is_online = True

    async def stop(self) -> bool:
        """Drain and save, as after Ctrl-C. Return whether the node would exit with 0."""
        await self.node.drain(_DRAIN_S)
        is_saved = True
        if mode := self.mode:
            await self.checkpoints.save_last(mode.parts(), self._compute)
            is_saved = not (self.checkpoints.unsaved or mode.unsaved())
        await self.kill()
        return is_saved

    async def kill(self) -> None:
        self.is_online = False
        self._scope.cancel()
        self._directory.crash()
        self.world.network.crash(self.me)
        await self._ended.wait()

    async def _live(self, context: RunContext, *, task_status: trio.TaskStatus[None]) -> None:
        node = self.node
        run = context.run.run_id
        shared: dict[str, Any] = {"guard": self.guard, "rates": context.rates, "run_key": None}
        caller = Caller(context.host, hello=Hello(run=run), limits=node.limits, **shared)
        endpoints = Endpoints(context.host, run, limits=node.limits, **shared)
        resources = Resources(caller, self._compute, cast("Any", SimulatedThread()))
        with self._scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(caller.run)
                await nursery.start(self.checkpoints.run)
                self.checkpoints.best.restore()
                await nursery.start(node.run, resources)
                nursery.start_soon(self.checkpoints.keep_retrying, node.parts, self._compute)
                await endpoints.open({FILES_SERVICE: Endpoint(context.files.answer), **node.wire()})
                task_status.started()
        self._ended.set()


class _Compute(SimulatedThread):
    """Charges each training step to the virtual clock."""

    def __init__(self, member: Member) -> None:
        super().__init__()
        self._member = member

    async def run_own(self, function: Callable[..., Any], *args: Any) -> Any:
        result = await super().run_own(function, *args)
        if isinstance(result, TrainedBatch):
            self._member.steps_trained += 1
            await trio.sleep(STEP_S)
        return result
