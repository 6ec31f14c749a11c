"""One node in a pipeline run: feeds events to the cores and executes their effects.

Everything here runs on the event loop. `protocols.pipeline` makes the decisions, and the compute thread does the tensor
work.

    peers' casts --> Ledger --effects--> casts, all-reduce, the stage's state (`stage.state`)
    records, leases, answers --> Trainer --effects--> calls to stages (`trainer.shell`)

The numbered sections follow a microbatch from its lease to the optimizer step.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias, assert_never

import trio

from murmura.protocols.core import Blame, ContactsFound, DrainWanted, PeerDown, Received, Send, Tick
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.models.state_calls import StateCall
from murmura.protocols.pipeline.calls import ClaimCall, SettleCall
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.events import (
    Admitted,
    ApplyStep,
    BecameSpare,
    DiscardGradient,
    Effect,
    Event,
    Expelled,
    FetchFailed,
    FoundFalse,
    Heard,
    Learned,
    LedgerSettings,
    OfferState,
    Spread,
    StageGivenUp,
    StartReduce,
    StateLoaded,
    StopWanted,
    TallyChanged,
)
from murmura.protocols.pipeline.grants import Verifier, statement
from murmura.protocols.pipeline.messages import Announcement, HeldState, Lease, Message, Reduce
from murmura.protocols.pipeline.progress import reduce_bytes_max, transfer_s, work_s_max
from murmura.protocols.pipeline.recovery.restart_messages import GoBack, Offer, RestartCast, Running
from murmura.protocols.pipeline.routing.trainer import Trainer
from murmura.protocols.pipeline.routing.trainer_events import (
    AskClaim,
    AskSettle,
    AskStage,
    CallAnswered,
    CallFailed,
    CancelCall,
    ClaimAnswered,
    LeaseReceived,
    NodeLeaves,
    RecordLearned,
    ReleaseTensors,
    SettleAnswered,
    TrainerEffect,
    TrainerEvent,
    TrainerTick,
)
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.pipeline.term import shown
from murmura.protocols.pipeline.view import Member, Record
from murmura.protocols.run import RunSpec
from murmura.protocols.run.judging import remedy
from murmura.protocols.wire.ports import VerifySignature
from murmura.swarm.inputs.data.sequences import Sampler
from murmura.swarm.pipeline.checks.spot_check import SpotChecker
from murmura.swarm.pipeline.planning.sizing import founding_stage
from murmura.swarm.pipeline.recovery.last_record import LastRecord
from murmura.swarm.pipeline.recovery.merging import HistoryEndsError, Merging
from murmura.swarm.pipeline.recovery.probing import Prober
from murmura.swarm.pipeline.recovery.restarting import Restarting, RestartOptions
from murmura.swarm.pipeline.recovery.rollback import Rollback
from murmura.swarm.pipeline.reduction.all_reduce import Reduction
from murmura.swarm.pipeline.reduction.committing import Committing
from murmura.swarm.pipeline.reduction.gradient_check import GradientCheck
from murmura.swarm.pipeline.stage.best import BEST_PREFIX
from murmura.swarm.pipeline.stage.hooks import PeerHooks
from murmura.swarm.pipeline.stage.host import HostCounters, StageHost
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.pinned import PINNED_PREFIX
from murmura.swarm.pipeline.stage.state import StageState, StateOwner
from murmura.swarm.pipeline.stage.tally_host import TallyHost
from murmura.swarm.pipeline.trainer.prefetch import Prefetch
from murmura.swarm.pipeline.trainer.shell import TrainerShell
from murmura.swarm.pipeline.transfer.direct import DirectTransfer, room_for_transfers
from murmura.swarm.pipeline.transfer.lanes import backlog_s
from murmura.swarm.pipeline.transfer.progress import ProgressService
from murmura.swarm.pipeline.transfer.rpcs import LEDGER, RESTART, STAGE
from murmura.swarm.pipeline.transfer.shapes import sent_bytes_max
from murmura.swarm.runtime.calls import Answer, Caller, Guard, Incoming, Refusal
from murmura.swarm.runtime.driver import Driver
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.initial import InitialState
from murmura.swarm.runtime.state.rpcs import STATE
from murmura.swarm.runtime.state.transfer import Snapshots
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

_LEASE_S: Final = 60.0
_MUTED_S: Final = 0.5
_SAY_STEPS_S: Final = 10.0
"""Records that change no members are logged at most this often at INFO level, and otherwise at DEBUG level."""
_TRAINER_EVENTS: Final = (
    RecordLearned,
    LeaseReceived,
    CallAnswered,
    CallFailed,
    SettleAnswered,
    ClaimAnswered,
    TrainerTick,
    NodeLeaves,
)
AnyEvent: TypeAlias = Event | TrainerEvent


def ledger_settings(run: RunSpec) -> LedgerSettings:
    """Derive the cores' settings from the run."""
    pipeline = pipeline_of(run)
    return LedgerSettings(
        stages=pipeline.stages,
        microbatches=pipeline.microbatches,
        steps=pipeline.steps,
        first_step=run.first_step,
        replicas_to_start=pipeline.replicas_to_start,
        evaluate_every=pipeline.evaluate_every,
        evaluation_microbatches=pipeline.evaluation_microbatches,
        silence_s=run.deadlines.floor_s,
        backlog_s=min(run.deadlines.ceiling_s, backlog_s(sent_bytes_max(run))),
        reduce_s=run.deadlines.ceiling_s,
        reduce_bytes_max=reduce_bytes_max(run),
        work_s_max=work_s_max(run),
        lease_s=max(_LEASE_S, transfer_s(run)),
        rebalance_s=pipeline.rebalance_s,
        copies=pipeline.copies,
        speeds=pipeline.speeds,
        hosts_wanted=run.settings(PipelineSpec).hosts_wanted,
        expected_hosts=frozenset(peer for hosts in run.recut_hosts for peer in hosts),
    )


class PipelinePeer:
    """The ledger, the trainer and the hosted stage of one node.

    Args:
      founder: Create the run instead of joining it.
      observer: Train without hosting a stage.
      stage: The preferred stage. None leaves the choice to the leader.
      in_flight: The number of concurrent microbatches of this node's trainer.
      initial: The initial state of a run that starts from another run's checkpoint.
      given_up: The history that this node has abandoned in order to join another.
      fits, flops, insists: See `PeerOptions`.
      folder: See `PeerOptions`.
      sign: Signs the leases that this node assigns as the leader.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerID,
        caller: Caller,
        guard: Guard,
        compute: ComputeThread,
        codec: ComputeThread,
        *,
        sign: Callable[[bytes], bytes],
        verify: VerifySignature,
        rng: random.Random,
        hooks: PeerHooks,
        founder: bool = False,
        observer: bool = False,
        stage: int | None = None,
        in_flight: int = 4,
        restart: RestartOptions | None = None,
        initial: InitialState | None = None,
        given_up: HistoryEndsError | None = None,
        fits: tuple[int, ...] = (),
        flops: float = 0.0,
        insists: bool = False,
        folder: Path | None = None,
    ) -> None:
        self.run_spec = run
        self.me = me
        self.hooks = hooks
        self.settings = ledger_settings(run)
        self.draining = False
        self.expulsions = 0
        self._evicted_with: HeldState | None = None
        self.found_false = 0
        """The number of members that this node, as the leader, evicted for wrong results."""
        self.suspended: frozenset[PeerID] = frozenset()
        """The hosts that have failed audits. They are ignored, and so are evicted like silent members."""
        self.counters = HostCounters()
        self.on_announcement: Callable[[Announcement], None] = lambda announcement: None
        """Publishes an announcement. The topic's subscriber sets it."""
        self._founder = founder
        self._observer = observer
        self._wanted_stage = fits[0] if founder and fits and stage is None else stage
        self._fits = fits
        self._flops = flops
        self._insists = insists
        self._caller = caller
        self._guard = guard
        self._compute = compute
        self._codec = codec
        self._sign = sign
        self._grants = Verifier(run.phase_id, verify)
        self._rng = rng
        self._nursery: trio.Nursery | None = None
        self._over = False
        self._driver: Driver[AnyEvent] = Driver(
            handle=self._dispatch, wake_at_s=self._next_wake_s, tick=self._tick
        )
        self._contacts: tuple[PeerID, ...] = ()
        self._prober = Prober(
            caller, down=lambda peer: self.feed(PeerDown(trio.current_time(), peer))
        )
        self._last_record = LastRecord(me, caller, rng)
        self._last: Record | None = None
        self._beginning = False
        """The checkpoint from which this node resumes is being loaded."""
        self._sending_last_record = False
        self._stopping = False
        self._moved_on = Changes()
        """Notified when a record is learned or the ledger is replaced."""
        self._said_step_s = -math.inf
        before = restart.found.disk.incarnation if restart is not None else None
        self._incarnation = rng.getrandbits(62) if before is None else before
        self._given_up = given_up
        self.ledger = self._new_ledger(None)
        if restart is not None and not restart.found.disk.claims:
            # It votes and asks to join at once. Members would take a second incarnation as the end of the first.
            self._incarnation = self.ledger.incarnation
        self.restarting: Restarting | None = None
        """Resumes the run after a restart from disk, until this node is a member."""
        self.rollback = Rollback(self, caller)
        self._restart_options = restart
        if restart is not None:
            self.restarting = self._new_restarting(restart)
        self.merging = Merging(
            me,
            self.settings,
            caller,
            ledger=lambda: self.ledger,
            may_replace=hooks.may_replace_history,
        )
        self.state = self._new_state(initial, folder)
        self._best_snapshots = Snapshots(hooks.best_part, codec, codec, folder=folder)
        self.initial = initial
        if initial is not None:
            initial.members = self._other_members
            initial.syncing = hooks.syncing
        self._add_transfers()
        self._add_trainer(in_flight)
        self._add_checks()
        self._committing = Committing(
            self.reduction, self.state, compute, feed=self.feed, check=self.check
        )

    def _new_state(self, initial: InitialState | None, folder: Path | None) -> StageState:
        return StageState(
            self.run_spec,
            self._caller,
            self._compute,
            self._codec,
            owner=StateOwner(
                open_host=self._open_host,
                loaded=lambda: self.feed(StateLoaded(trio.current_time())),
                load_failed=lambda: self.feed(FetchFailed(trio.current_time())),
            ),
            hooks=self.hooks,
            rng=self._new_rng(),
            initial=initial.tensors if initial is not None else None,
            folder=folder,
        )

    def _add_transfers(self) -> None:
        run = self.run_spec
        self.direct_transfer = DirectTransfer(
            self.me,
            self._caller,
            is_member=lambda peer: peer in self.ledger.view,
            spare_bytes=room_for_transfers(run, self._compute.spare_bytes),
            push_s=run.deadlines.ceiling_s,
            tensor_bytes=sent_bytes_max(run),
        )
        self.reduction = Reduction(
            self.me,
            self._caller,
            self._codec,
            is_member=lambda peer: peer in self.ledger.view,
            microbatches=pipeline_of(run).microbatches,
            wait_s=run.deadlines.ceiling_s,
        )
        self.progress = ProgressService(
            self._caller,
            ledger=lambda: self.ledger,
            feed=self.feed,
            is_stalled=lambda: self._compute.activity.stalled_seconds() > run.deadlines.ceiling_s,
            reduced_bytes=lambda: self.reduction.progress_bytes,
        )

    def _add_trainer(self, in_flight: int) -> None:
        self.trainer = Trainer(
            self.settings,
            self._new_rng(),
            in_flight=in_flight,
            floor_s=self.run_spec.deadlines.floor_s,
            ceiling_s=self.run_spec.deadlines.ceiling_s,
        )
        self.trainer.paused = True  # until there is a dataset
        self.shell = TrainerShell(
            self.run_spec,
            self.me,
            self._caller,
            answer_locally=self.answer_stage,
            feed=self.feed,
            unreachable=self.peer_unreachable,
        )

    def _add_checks(self) -> None:
        self.spot_checker = self.shell.spot_checker = SpotChecker(
            self.run_spec,
            self.me,
            self._codec,
            self._new_rng(),
            leads=lambda: self.ledger.lead is not None,
            view=lambda: self.ledger.view,
            ask_again=self.shell.ask_again,
            found_false=self._found_false,
        )
        self.check = GradientCheck(
            self.me,
            self.reduction,
            self.shell,
            self._compute,
            self._new_rng(),
            view=lambda: self.ledger.view,
        )

    def _new_rng(self) -> random.Random:
        return random.Random(self._rng.getrandbits(64))

    @property
    def host(self) -> StageHost | None:
        """The hosted stage as trainers see it; None before the first one is built."""
        return self.state.host

    @property
    def snapshots(self) -> Snapshots:
        return self.state.snapshots

    # --- events and effects ---

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Run the peer until cancelled."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.direct_transfer.run)
            nursery.start_soon(self.state.run)
            nursery.start_soon(self.state.pinned.run)
            nursery.start_soon(self.rollback.run)
            nursery.start_soon(self.spot_checker.run)
            nursery.start_soon(self.progress.run)
            if self._founder:
                await self._found()
            self._nursery = nursery
            if self.restarting is not None:
                nursery.start_soon(self.restarting.run)
            nursery.start_soon(self.merging.run)
            if self._given_up is not None:
                self.contacts_found(())
            self._caller.on_unreachable = self.peer_unreachable
            task_status.started()
            try:
                await self._driver.run()
            finally:
                self._over = True

    def feed(self, event: AnyEvent) -> None:
        """Pass an event to the cores, and execute their effects before anything else runs."""
        self._driver.feed(event)

    def _dispatch(self, event: AnyEvent) -> None:
        if isinstance(event, _TRAINER_EVENTS):
            for trainer_effect in self.trainer.handle(event):
                self._do_trainer(trainer_effect)
            return
        ledger = self.ledger
        for effect in ledger.handle(event):
            self._do(effect)

    def _do(self, effect: Effect) -> None:
        match effect:
            case Send():
                self._send(effect)
            case StartReduce():
                self._start_reduce(effect)
            case ApplyStep():
                self._committing.apply(effect.record)
            case DiscardGradient():
                self.state.discard()
            case Admitted():
                log.info("admitted: stage=%d step=%d", effect.stage, effect.record.step)
                self.state.admitted(effect)
            case BecameSpare():
                log.info("this node is a spare: no stage needs it now")
                self.state.release()
            case OfferState():
                self.state.offer(effect.step)
            case Expelled():
                self._expelled(effect)
            case Learned():
                self._learned(effect.record)
            case Spread():
                self.on_announcement(effect.announcement)
            case Blame():
                self._guard.fault(effect.peer, RemoteProtocolError(effect.reason, effect.peer))
            case _:
                assert_never(effect)

    def _tick(self, now_s: float) -> None:
        self.ledger.speed = self.host.microbatches_per_second if self.host is not None else 0.0
        if now_s >= self.ledger.wake_at_s and not self._is_muted:
            self.feed(Tick(now_s))
        if now_s >= self.trainer.wake_at_s:
            self.feed(TrainerTick(now_s))

    def _next_wake_s(self) -> float:
        """Point the trainer at the ledger's leader, and return when the next tick is due."""
        leader = self.ledger.leader_peer
        if leader is not None:
            self.trainer.rewire(leader)
        ledger_s = trio.current_time() + _MUTED_S if self._is_muted else self.ledger.wake_at_s
        return min(ledger_s, self.trainer.wake_at_s)

    # --- 1. the leader leases microbatches to trainers that have the data ---

    def train_on(self, dataset: Sampler) -> None:
        """Start training. The trainer requests leases from now on."""
        self.shell.dataset = dataset
        self.trainer.paused = False

    async def follow_data(self, prefetch: Prefetch) -> None:
        """Prepare the coming steps' data, and take no leases while that of the next one is missing."""
        while True:
            record = self.ledger.record
            moved_on = self._moved_on.upcoming()
            if record is not None and not prefetch.advance(record.step + 1):
                self.trainer.paused = True
                await prefetch.ready_soon(record.step + 1)
            else:
                self.trainer.paused = self.draining or self._sending_last_record
                await moved_on.wait()

    def _send(self, effect: Send) -> None:
        if isinstance(effect.message, Lease):
            effect = Send(effect.peer, self._signed(effect.peer, effect.message))
        if isinstance(effect.message, Reduce) and self.hooks.chooses_audit(effect.message.step):
            self.hooks.audit_chosen(effect.message.step)
            effect = Send(effect.peer, dataclasses.replace(effect.message, audited=True))
        if effect.peer != self.me:
            LEDGER.tell(self._caller, effect.peer, effect.message)
            return
        now_s = trio.current_time()
        if isinstance(effect.message, Lease):
            self.feed(LeaseReceived(now_s, self.me, effect.message))
        self.feed(Received(now_s, self.me, effect.message))

    def _signed(self, trainer: PeerID, lease: Lease) -> Lease:
        said = statement(self.run_spec.phase_id, trainer, lease.grant(self.me))
        return dataclasses.replace(lease, signature=self._sign(said))

    @LEDGER.handler
    async def answer_ledger(self, incoming: Incoming, message: Message | None) -> None:
        """Handle one cast of the `ledger` service. A call is a probe, and gets an empty reply."""
        if message is not None:
            self._prober.heard(incoming.peer)
            self._take(incoming.peer, message)

    def _take(self, peer: PeerID, message: Message) -> None:
        if self._founder or self._is_muted or peer in self.suspended:
            return
        if isinstance(message, Reduce) and message.audited and self._is_current(peer, message):
            self.hooks.audit_chosen(message.step)
        now_s = trio.current_time()
        if isinstance(message, Lease) and peer in self.ledger.view:
            self.feed(LeaseReceived(now_s, peer, message))
        self.feed(Received(now_s, peer, message))

    def _is_current(self, peer: PeerID, message: Reduce) -> bool:
        return (peer, message.step) == (self.ledger.leader_peer, self.ledger.tally.step)

    # --- 2. the trainer calls one replica of each stage ---

    def _do_trainer(self, effect: TrainerEffect) -> None:
        match effect:
            case Send():
                self._send(effect)
            case AskStage() | AskSettle() | AskClaim() | CancelCall() | ReleaseTensors():
                assert self._nursery is not None
                self.shell.perform(effect, self._nursery)
            case _:
                assert_never(effect)

    # --- 3. a stage computes the call, and counts its gradient ---

    async def answer_stage(self, incoming: Incoming) -> Answer:
        """Answer one call of the `stage` service."""
        if self.host is None:
            call = STAGE.request.decode_untrusted(incoming.message)
            if self.ledger.member is not None and isinstance(call, SettleCall | ClaimCall):
                tally = TallyHost(self._grants, lambda: self.ledger)
                return tally.answer_question(incoming.peer, call)
            raise Refusal("not-here", "this node hosts no stage yet", 0.25)
        incoming.timeout.deadline += self.settings.work_s_max
        return await self.host.answer(incoming)

    async def answer_push(self, incoming: Incoming) -> Answer:
        """Answer one call of the `stage-push` service. An empty call is a trainer's probe."""
        return Answer() if incoming.message is None else await self.answer_stage(incoming)

    def _open_host(self, stage: HostedStage) -> StageHost:
        return StageHost(
            self.run_spec,
            stage,
            compute=self._compute,
            codec=self._codec,
            direct_transfer=self.direct_transfer,
            counters=self.counters,
            grants=self._grants,
            ledger=lambda: self.ledger,
            changed=lambda broken: self.feed(TallyChanged(trio.current_time(), broken)),
            refuses_work=self._refuses_work,
            text=lambda step: self.shell.dataset_at(step),
            work=self.progress.work,
            transcript=self.hooks.transcript,
        )

    def _refuses_work(self) -> str | None:
        if not self.draining:
            return self.hooks.refuses_work()
        # A stage's last replica keeps serving until another has the state.
        return None if self.ledger.asked_to_stay and not self._stopping else "this node is leaving"

    # --- 4. a stage's replicas reduce and check their gradients ---

    def _start_reduce(self, effect: StartReduce) -> None:
        if self.ledger.broken and self.ledger.synced:
            self._committing.stop()
            return  # the gradient is unusable; the leader knows, and will fence this member
        assert self._nursery is not None
        self._committing.start(effect, self._nursery)

    def _found_false(self, peer: PeerID) -> None:
        self.found_false += 1
        self.feed(FoundFalse(trio.current_time(), peer))

    # --- 5. a record commits the step, and `ApplyStep` updates the stage ---

    def _learned(self, record: Record) -> None:
        before = self._last.members if self._last is not None else ()
        self._last_record.learned(record, before)
        self._last = record
        self._moved_on.notify()
        if self.ledger.member is not None:  # the record names the current incarnation
            self._given_up = self._evicted_with = None
            if self.restarting is not None:
                self.restarting.in_run()
        elif self.draining and self._evicted_with and record.step > self._evicted_with.step:
            self._leave()  # the run has trained past that state, so it need not be handed over
        self.state.learned(record)
        self.direct_transfer.members_changed()
        self._committing.stop()
        self.reduction.decided(record.index)
        if record.commits_step:
            self.shell.diverged = False
        log.log(
            self._level_of(record, before),
            "record learned: index=%d step=%d members=%d lead=%s%s",
            record.index,
            record.step,
            len(record.members),
            record.lead.short,
            f" loss={record.loss:.4f}" if record.loss is not None else "",
            extra={"step": record.step},
        )
        self.hooks.record_learned(record)
        if self._observer:
            self.hooks.serving("training without hosting a stage")
        self.feed(
            RecordLearned(trio.current_time(), record, self.ledger.leader_peer or record.lead)
        )

    def _level_of(self, record: Record, before: Sequence[Member]) -> int:
        """Return a record's log level. A fast run commits twenty steps a second, which would bury the important lines."""
        now_s = trio.current_time()
        if record.members == before and now_s < self._said_step_s + _SAY_STEPS_S:
            return logging.DEBUG
        self._said_step_s = now_s
        return logging.INFO

    @property
    def diverged(self) -> str:
        """A description of the divergence that has halted the run, or an empty string."""
        what = self.state.diverged or (self.host.diverged if self.host is not None else "")
        if not what and not self.shell.diverged:
            return ""
        what = what or "a stage reports an overflow"
        step = self._last.step if self._last is not None else 0
        return (
            f"training has diverged in step {step + 1} ({what}) and is halted; no peer is at fault."
            f" `murmura export PATH` writes the last finite state; {remedy(self.run_spec)}"
        )

    # --- joining ---

    def _new_ledger(self, holds: HeldState | None, begins_with: Record | None = None) -> Ledger:
        incarnation = self._rng.getrandbits(62) if begins_with is None else self._incarnation
        return Ledger(
            self.me,
            incarnation,
            self.settings,
            self._new_rng(),
            founder=self._founder,
            observer=self._observer,
            stage=self._founding_stage if self._founder else self._wanted_stage,
            fits=self._fits,
            flops=self._flops,
            insists=self._insists,
            holds=holds,
            begins_with=begins_with,
            now_s=trio.current_time(),
            is_relayed=lambda peer: peer != self.me and self.trainer.is_relayed(peer),
        )

    @property
    def _founding_stage(self) -> int:
        return founding_stage(self.run_spec) if self._wanted_stage is None else self._wanted_stage

    async def _found(self) -> None:
        """Create the run. Earlier requests to join are ignored, and their senders retry."""
        is_local = self.initial is None and self.run_spec.model.published is None
        if is_local:
            await self.state.found(self._founding_stage)
        self._founder = False
        for effect in self.ledger.start():
            self._do(effect)
        if not is_local:
            # Load it like any other initial member: others may have parts of it, and can download
            # their own stages meanwhile.
            record = self.ledger.record
            assert record is not None
            self.state.admitted(Admitted(record, self._founding_stage, (), synced=True))

    def contacts_found(self, peers: Sequence[PeerID]) -> None:
        """Record possible members that the DHT or the transport has found."""
        known = [peer for peer in peers if not self._is_of_what_ended(peer)]
        if self._given_up is not None:
            known = list(dict.fromkeys((*self._given_up.theirs.view, *known)))
        self._contacts = tuple(known)
        self.feed(ContactsFound(trio.current_time(), self._contacts))

    def _is_of_what_ended(self, peer: PeerID) -> bool:
        """Return whether a peer may still be in the abandoned history, and so could readmit this node to it."""
        ended = self._given_up
        return ended is not None and peer in ended.ours.view and peer not in ended.theirs.view

    def announcement_heard(self, peer: PeerID, announcement: Announcement) -> None:
        """Handle an announcement from the run's topic."""
        if self._is_of_what_ended(peer):
            return
        self.feed(Heard(trio.current_time(), peer, announcement))

    @STATE.handler
    async def answer_state(self, incoming: Incoming, call: StateCall) -> Answer:
        """Answer one call of the `state` service: for the hosted stage, an export, the best model or the initial checkpoint."""
        if self.initial is not None and self.initial.is_asked(incoming.message):
            return await self.initial.snapshots.answer(incoming)
        if call.part.startswith(PINNED_PREFIX):
            return await self.state.pinned.answer(incoming)
        if call.part.startswith(BEST_PREFIX):
            return await self._best_snapshots.answer(incoming)
        return await self.snapshots.answer(incoming)

    async def answer_start(self, incoming: Incoming) -> Answer:
        """Answer one call of the `start` service."""
        if self.initial is None:
            raise Refusal("not-here", "this run starts at step 0")
        return await self.initial.answer(incoming)

    # --- other members ---

    def _other_members(self) -> list[PeerID]:
        return [peer for peer in self.ledger.view if peer != self.me]

    def knows(self, peer: PeerID) -> bool:
        """Return whether records are to be expected from this peer."""
        restarting = self.restarting
        record = self.ledger.record
        if restarting is not None and restarting.core.listens_to(peer):
            return True
        looked_for = record is not None and any(peer in fork.absent for fork in record.forks)
        return looked_for or self.ledger.knows(peer)

    def counts_on(self, peer: PeerID) -> bool:
        """Return whether a peer is known to be a member, or a trainer that holds a lease."""
        if peer in self.ledger.view:
            return True
        if self.ledger.lead is not None and self.ledger.lead.leases.held_by(peer):
            return True
        return self.host is not None and peer in self.host.trainers

    def peer_unreachable(self, peer: PeerID) -> None:
        """Probe a peer to which no stream could be opened, before suspecting it."""
        self._look_into(peer)

    def hung_up(self, peer: PeerID) -> None:
        """Probe a member or trainer whose stream has ended, which detects a crash long before a timeout."""
        if self.counts_on(peer):
            self._look_into(peer, may_be_slow=True)

    def _look_into(self, peer: PeerID, *, may_be_slow: bool = False) -> None:
        if self._nursery is not None and not self._over and peer != self.me:
            self._prober.look_into(peer, self._nursery, may_be_slow=may_be_slow)

    # --- leaving ---

    def drain(self) -> None:
        """Accept no new work, and leave as soon as a record releases this node. `hooks.left` is then called."""
        self.draining = True
        self.trainer.paused = True
        self.feed(DrainWanted(trio.current_time()))

    async def come_to_rest(self) -> None:
        """Take part in no further step, and return when those before are decided, applied, and known to the others.

        A checkpoint written afterwards has the newest step. Without a majority, this may never return.
        """
        self._stopping = True
        self.feed(StopWanted(trio.current_time()))
        while self.ledger.owes_step:
            await self._moved_on.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.state.settled)
            if self.ledger.member is not None:  # a released member has already done this
                nursery.start_soon(self._last_record.say)

    def give_up_stage(self) -> None:
        """After `come_to_rest`, ask to be released even as the stage's last replica."""
        self.feed(StageGivenUp(trio.current_time()))

    def _expelled(self, effect: Expelled) -> None:
        level = logging.INFO if effect.let_go else logging.WARNING
        log.log(level, "no longer a member: reason=%s", effect.reason)
        self._committing.forget()
        holds = self.state.expelled()
        if self.draining and (effect.let_go or holds is None):
            self._leave()
            return
        self.expulsions += 1
        self._evicted_with = holds
        self.ledger = self._new_ledger(holds)
        self.hooks.syncing(f"joining again: {effect.reason}")
        now_s = trio.current_time()
        self.feed(ContactsFound(now_s, self._contacts))
        if self.draining:  # others may need this state, so rejoin with it and then leave again
            self.feed(DrainWanted(now_s))
        if self._stopping:
            self.feed(StopWanted(now_s))
        self._moved_on.notify()

    def _leave(self) -> None:
        if self._nursery is None:
            self.hooks.left()
        elif not self._sending_last_record:
            self._sending_last_record = True
            self.feed(NodeLeaves(trio.current_time()))
            self._nursery.start_soon(self._send_last_record)

    async def _send_last_record(self) -> None:
        await self._last_record.say()
        self.hooks.left()

    # --- resuming from disk ---

    def _new_restarting(self, restart: RestartOptions) -> Restarting:
        return Restarting(
            RunID(self.run_spec.origin.digest),
            self.me,
            self._incarnation,
            self.settings,
            restart.found,
            self._caller,
            restart.folder,
            self._new_rng(),
            new_epoch=restart.new_epoch,
            gives_way=restart.gives_way,
            is_private=restart.is_private,
            begin=self._begin_again,
            note=self.hooks.record_learned,
        )

    @RESTART.handler
    async def answer_restart(self, incoming: Incoming, message: RestartCast) -> None:
        """Handle one cast of the `restart` service. A member with a quorum tells restarted nodes that the run is live."""
        if incoming.peer in self.suspended:
            return
        record = self.ledger.record
        if self.ledger.member is not None and record is not None:
            if isinstance(message, Running) and not self.draining:
                self.merging.told(incoming.peer, message.record)
            self.rollback.heard(incoming.peer, message, record)
        elif self.restarting is not None and not isinstance(message, GoBack):
            self.restarting.heard(incoming.peer, message)

    @property
    def _is_muted(self) -> bool:
        """Whether a new term may be about to start. The ledger then neither asks to join nor accepts an admission."""
        return self._beginning or (self.restarting is not None and self.restarting.mutes_ledger)

    def _begin_again(self, record: Record, claim: Offer) -> None:
        assert self._nursery is not None
        self._beginning = True
        self._nursery.start_soon(self._load_and_begin, record, claim)

    async def _load_and_begin(self, record: Record, claim: Offer) -> None:
        """Load the checkpoint from which a term resumes, and become a member by its first record."""
        assert self._restart_options is not None
        assert self.restarting is not None
        await self.restarting.begins()
        holds: HeldState | None = None
        tensors = await self._restart_options.load(claim)
        if tensors is not None:
            holds = await self.state.resume(claim.stage, tensors, record.epoch)
        log.warning(
            "the run continues from checkpoints: step=%d members=%d term=%s",
            record.step,
            len(record.members),
            shown(record.epoch),
        )
        self.ledger = self._new_ledger(holds, begins_with=record)
        self._beginning = False
        for effect in self.ledger.start():
            self._do(effect)
        self.feed(ContactsFound(trio.current_time(), self._contacts))
