"""One simulated peer: the real cores, and a shell of a few lines in place of sockets and threads."""

from __future__ import annotations

import functools
import math
import random
from typing import TYPE_CHECKING, TypeAlias, assert_never

from murmura.protocols.core import Blame, ContactsFound, DrainWanted, PeerDown, Received, Send, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.events import (
    LAST_RECORDS_MAX,
    Admitted,
    ApplyStep,
    BecameSpare,
    DiscardGradient,
    Effect,
    Event,
    Expelled,
    FoundFalse,
    Heard,
    Learned,
    OfferState,
    Spread,
    StartReduce,
    StopWanted,
)
from murmura.protocols.pipeline.messages import Announcement, HeldState, Lease, Message, Records
from murmura.protocols.pipeline.routing.trainer import Trainer
from murmura.protocols.pipeline.routing.trainer_events import (
    AskClaim,
    AskSettle,
    AskStage,
    CancelCall,
    LeaseReceived,
    NodeLeaves,
    RecordLearned,
    ReleaseTensors,
    TrainerEffect,
    TrainerEvent,
    TrainerTick,
)
from murmura.protocols.pipeline.view import Record
from tests.sim.engine.peer import SimPeer
from tests.sim.pipeline.notes import LastWritten
from tests.sim.pipeline.stage import BACKWARD, SimStage

if TYPE_CHECKING:
    from tests.sim.pipeline.lying_member import LyingMember
    from tests.sim.pipeline.world import PipelineWorld, TrainerCall

SavedState: TypeAlias = tuple[HeldState, bytes]
DRAIN_S = 25.0
"""A draining node exits then, whatever is left to hand over."""
_REST_S = 5.0
"""So long before that it takes part in no further step, and then writes what it has."""
_LOOK_S = 0.1
_SEND_S = 5.0
"""The longest that a node stays to tell the others by which record it left."""
_ALMOST = 0.95
"""Of a heartbeat: nobody wakes twice because two clocks differ a little."""


class PipelinePeer(SimPeer):
    """A node: ledger, trainer, stage.

    Args:
      founder: creates the run.
      observer: hosts nothing, only trains.
    """

    world: PipelineWorld

    def __init__(
        self,
        world: PipelineWorld,
        peer_id: PeerID,
        *,
        founder: bool = False,
        observer: bool = False,
    ) -> None:
        super().__init__(world, peer_id)
        self.observer = observer
        self._waking = self._stopping = False
        self._beats = 0
        self._look_at_s = math.inf
        """When the ledger is looked at next, by our own clock: with the next heartbeat, or before, as it wishes."""
        self.lies: LyingMember | None = None
        self._founder = founder
        node_options = random.Random(f"wishes/{world.seed}/{self.name}")
        stage = node_options.randrange(world.settings.stages)
        self.wanted_stage = stage if node_options.random() < world.faults.stage_wishes else None
        data = random.Random(f"data/{world.seed}/{self.name}")
        self._has_data = data.random() < world.trainers
        self.stage = SimStage(self)

    @property
    def speed(self) -> float:
        """Microbatches a second, alone at its stage."""
        return 1 / self.stage.seconds(1 + BACKWARD)

    # --- life ---

    def start(self, saved: SavedState | None = None) -> None:
        """Boot a fresh process, that finds this state on its disk."""
        super().start(saved)
        self._beat(self.lifecycle)

    def boot(self, saved: SavedState | None) -> None:
        """Make the cores, and load what was on the disk."""
        self._waking = self._stopping = False
        self.stage.reset()
        if self._founder:
            self.stage.host(self.wanted_stage or 0)
        self.trainer = Trainer(
            self.world.settings,
            random.Random(self.rng.getrandbits(32)),
            in_flight=self.world.in_flight,
            floor_s=self.world.deadlines_s[0],
            ceiling_s=self.world.deadlines_s[1],
        )
        self.trainer.paused = not self._has_data
        self.trainer.learn_links(functools.cache(self._is_relayed))
        if saved is not None:
            held, state = saved
            self.world.went_back_to(self, held.step)
            self.stage.host(held.stage, state=state, step=held.step)
        self.calls: dict[int, TrainerCall] = {}
        self._join(saved[0] if saved is not None else None)
        self._founder = False

    def _is_relayed(self, peer: PeerID) -> bool:
        pair = sorted((self.peer_id, peer))
        drawn = random.Random(f"relayed/{self.world.seed}/{pair}").random()
        return drawn < self.world.faults.relayed_links

    def saved(self) -> SavedState | None:
        """Return the stage's state, if it is whole."""
        stage = self.stage
        if stage.loaded and stage.stage is not None:
            return HeldState(stage.stage, stage.step), stage.state
        return None

    @property
    def announces(self) -> bool:
        return self.ledger.member is not None

    def _join(self, holds: HeldState | None) -> None:
        """Begin as an outsider: at the start, and again whenever we are expelled."""
        self.record_index = -1
        self.ledger = Ledger(
            self.peer_id,
            self.rng.getrandbits(32),
            self.world.settings,
            random.Random(self.rng.getrandbits(32)),
            founder=self._founder,
            observer=self.observer,
            stage=self.wanted_stage,
            holds=holds,
            now_s=self.now_s,
        )
        self.perform(self.ledger.start())

    def _beat(self, lifecycle: int) -> None:
        """Let time pass in the cores, once a heartbeat."""
        if not self.up or lifecycle != self.lifecycle:
            return
        settings = self.world.settings
        self._expect_beat()
        if not self.stopped:
            now_s = self.now_s
            self.ledger.speed = self.speed
            self._beats += 1
            if self.ledger.member is None or self._beats % 8 == 0:
                self.handle(ContactsFound(now_s, self.world.directory.members()))
            self._find_out(now_s)
            self.handle(Tick(now_s))
            leader = self.ledger.leader_peer
            if leader is not None:
                self.trainer.rewire(leader)
            self.train(TrainerTick(now_s))
        self.world.clock.after(settings.heartbeat_s, self._beat, lifecycle)

    def _find_out(self, now_s: float) -> None:
        """See that a member computes something wrong: only a leader makes use of that."""
        world, ledger = self.world, self.ledger
        if world.healed_s is not None or not world.liars:
            return
        for member in ledger.view.members:
            if member.peer in world.liars and member.peer != self.peer_id:
                drawn = random.Random(f"found out/{world.seed}/{member.peer!r}/{self._beats}")
                if drawn.random() < world.faults.found_out:
                    self.handle(FoundFalse(now_s, member.peer))
                    return

    def _expect_beat(self) -> None:
        self._look_at_s = self.now_s + _ALMOST * self.world.settings.heartbeat_s

    def _look(self) -> None:
        self._expect_beat()
        self.handle(Tick(self.now_s))

    def lose(self, peer: PeerID) -> None:
        self.handle(PeerDown(self.now_s, peer))

    def leave_in_order(self) -> None:
        """Leave as the ledger says, at the latest after the deadline."""
        self.trainer.paused = True
        self.handle(DrainWanted(self.now_s))
        if self.ledger.member is None:
            self._send_last_record()
        else:
            hurry = random.Random(f"hurry/{self.world.seed}/{self.name}")
            is_short = hurry.random() < self.world.faults.short_drains
            drain_s = _REST_S + hurry.random() if is_short else DRAIN_S
            self.later(self.world.scaled(drain_s - _REST_S), self._come_to_rest)
            self.later(self.world.scaled(drain_s), self._drain_ends)

    def _come_to_rest(self) -> None:
        self._stopping = True
        self.handle(StopWanted(self.now_s))
        self._write_last()

    def _write_last(self) -> None:
        """Write the stage's state as soon as nothing is pending that others may commit."""
        if self.ledger.owes_step:
            self.later(self.world.scaled(_LOOK_S), self._write_last)
        elif self.saved() is not None:
            self.world.watch.see(self, LastWritten(self.stage.step))

    def _drain_ends(self) -> None:
        self.world.log(f"{self.name} leaves at its deadline")
        self.gone()

    def _send_last_record(self) -> None:
        """Stay a moment, no member any more, until the others know by which record we left."""
        self.train(NodeLeaves(self.now_s))
        record = self.ledger.record
        if record is not None:
            members = record.members
            if len(members) > LAST_RECORDS_MAX:
                members = tuple(self.rng.sample(members, LAST_RECORDS_MAX))
            for member in members:
                self.world.deliver(self, Send(member.peer, Records((record,), record.index)))
        self.later(self.world.scaled(_SEND_S) * self.rng.random(), self.gone)

    # --- ledger ---

    def handle(self, event: Event) -> None:
        """Let the ledger take an event, and do what it says."""
        self.drive(self.ledger, event)

    def drove(self, core: Ledger | Trainer) -> None:
        """Look at a core before the next heartbeat, if it wishes that."""
        if isinstance(core, Trainer):
            self._wake_for_retries()
        elif core.wake_at_s < self._look_at_s and core.member is not None:
            self._look_at_s = core.wake_at_s
            self.later(max(0.0, self._look_at_s - self.now_s) + 0.001, self._look)

    def do(self, effect: Effect | TrainerEffect) -> None:
        match effect:
            case Send():
                self.world.deliver(self, effect)
            case AskStage() | AskSettle() | AskClaim():
                self.world.call(self, effect)
            case CancelCall():
                self.calls.pop(effect.call).cancel()
            case StartReduce():
                self.stage.start_reduce(effect)
            case ApplyStep():
                self.stage.apply(effect.record)
            case DiscardGradient():
                self.stage.discard()
            case Admitted():
                self.stage.admitted(effect)
            case BecameSpare():
                self.stage.release()
            case OfferState():
                self.stage.offer(effect.step)
            case Expelled():
                self._expelled(effect)
            case Learned():
                self._learned(effect)
            case Spread():
                self.world.topic.publish(self.peer_id, effect.announcement)
            case Blame() | ReleaseTensors():
                pass
            case _:
                assert_never(effect)

    def _learned(self, effect: Learned) -> None:
        record = effect.record
        self.stage.record_learned(record)
        self.world.learned(self, record)
        leader = self.ledger.leader_peer or record.lead
        self.later(0.0, self._after_record, record, leader)

    def _after_record(self, record: Record, leader: PeerID) -> None:
        """The trainer hears of a record once the ledger has done everything it says."""
        if self.ledger.record is record:
            self.train(RecordLearned(self.now_s, record, leader))

    def _expelled(self, effect: Expelled) -> None:
        self.world.log(f"{self.name} is out: {effect.reason}")
        self.stage.forget_work()
        saved = self.saved()
        holds = saved[0] if saved is not None else None
        if self.draining and (effect.let_go or holds is None):
            if effect.let_go:
                self.world.gave_up(self)
            self._send_last_record()
            return
        self._join(holds)
        if self.draining:
            self.handle(DrainWanted(self.now_s))
        if self._stopping:
            self.handle(StopWanted(self.now_s))

    def take(self, source: PeerID, message: Message) -> None:
        if isinstance(message, Lease):
            self.train(LeaseReceived(self.now_s, source, message))
        self.handle(Received(self.now_s, source, message))

    def hear(self, author: PeerID, announcement: Announcement) -> None:
        """Take an announcement from the topic; what comes while we stand still is not kept for long."""
        if self.up and not self.stopped:
            self.handle(Heard(self.now_s, author, announcement))

    # --- training ---

    def train(self, event: TrainerEvent) -> None:
        """Let the trainer take an event, and do what it says."""
        self.drive(self.trainer, event)

    def _wake_for_retries(self) -> None:
        """The trainer pauses before it asks again; look at it then, not at the next heartbeat only."""
        if self._waking:
            return
        wait_s = self.trainer.wake_at_s - self.now_s
        if 0 < wait_s < self.world.settings.heartbeat_s:
            self._waking = True
            self.later(wait_s + 0.001, self._retry)

    def _retry(self) -> None:
        self._waking = False
        self.train(TrainerTick(self.now_s))
