"""The core of a collective peer: schedules local steps and rounds, fragment by fragment.

Rules:
  - One job runs on the model at a time: a local step, an outer gradient or an outer step. Rounds
    proceed in the background.
  - A fragment's outer gradient is averaged at the steps that `Schedule` names. The mean is applied
    `overlap_steps` later, or when it arrives. After `overlap_steps_max` the peer waits for it.
  - Only peers with the same outer state average together: a round includes its lineage hash.
  - A missed round changes nothing, and its work is part of the next outer gradient. The peer asks
    for the members' status and adopts their outer state if it is newer (`progress`). Until then it
    stops at the next round's step, so that it leads nobody past a round.
  - A clearly further state prevails even against a majority, if it passes a test (`rivals`). A peer
    that adopts an older state returns to its step.
  - A rejected mean counts as a missed round. The shell removes suspended peers from the contacts
    (`trust`).
  - A member that starts a round announces it. Peers with enough local steps join at once and skip
    to its step, so the fastest sets the pace and stragglers contribute what they have.
  - After the run's last step, every fragment is averaged once more, without momentum. A peer has
    finished only with the result of such a round, and takes its last attempt alone.
  - A peer that adopts the final state without having been in a final round discards its remaining
    work, because the others may have exported that state already.
  - A peer whose training diverges halts (`Divergence`) until it adopts a newer state.
  - A peer that stops early joins the next round at once. If a member of its latest round has just
    left, it keeps that round's result instead, so peers that stop together have the same model.

| State | Work on the model | Rounds |
|---|---|---|
| starting | adopts the members' outer state | none |
| training | local steps and outer steps | yes |
| finished | none; the outer state can be fetched | the final ones, until they succeed |
| stopping | no local steps | one for the remaining work |
| leaving | finishes the current job | those in flight, for at most `_DRAIN_S` |

The shell (`swarm.collective.peer`) holds the tensors, answers each job with its event, and answers
`StatusWanted` from `status`.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from typing import Final, assert_never

from murmura.protocols.collective.events import (
    ANSWER_TO,
    AdoptState,
    ApplyMean,
    BeginRound,
    BitsDiffer,
    CancelRound,
    CollectiveEffect,
    CollectiveEvent,
    DropMean,
    Job,
    LeadClaimed,
    MeanApplied,
    MeanArrived,
    MeanRejected,
    OuterTaken,
    RollBack,
    RolledBack,
    RoundBegun,
    RoundMissed,
    SamplesPrepared,
    StateAdopted,
    StateFailed,
    StateFetched,
    StatusAnswered,
    StatusFailed,
    Stopped,
    StopWanted,
    TakeOuter,
    TrainStep,
)
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.joining import Calls
from murmura.protocols.collective.messages import (
    Joining,
    Leaving,
    Overtaken,
    PeerStatus,
    RoundBegins,
    Stance,
)
from murmura.protocols.collective.progress import CHECK_S, POLL_S, PeerProgress, Taken
from murmura.protocols.collective.recipe import ROUNDS_MIN
from murmura.protocols.collective.rivals import Rivals
from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.stopping import Stopping
from murmura.protocols.core import (
    Blame,
    ContactsFound,
    DrainWanted,
    Left,
    LookForContacts,
    Received,
    Send,
    Tick,
    Trained,
)
from murmura.protocols.divergence import Divergence
from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.ids import PeerID

BROKEN_MAX: Final = 3
"""Consecutive steps with a non-finite gradient that cause a rollback."""
LAST_ROUNDS_MAX: Final = 8
"""Attempts at the final round. Their versions continue past the run's last step."""
REJECTIONS_MAX: Final = 6
"""Rejected means in a row, enough to suspend their sources. After that a peer continues alone."""
CALLED_MAX: Final = 64
"""Members to which a round is announced. The rendezvous peer notifies the others."""
_LOOK_S: Final = 5.0
"""The minimum interval between DHT lookups that non-members can cause."""
_DRAIN_S: Final = 10.0
_HOLDER_POLL_S: Final = 10.0
_LOST_MAX_S: Final = 30.0
"""The longest that training waits for status answers, so that no member can stall it."""


class Collective:
    """The core of mode `collective`.

    Args:
      founds: this peer creates the run, and fetches no state.
      kept: `step` and `fragments` come from a checkpoint.
      verified: adopting an outer state discards the local steps, which were tied to the old one.
      halts: see `Divergence`.
      has_data: without data a peer never trains, and is ready only with the run's final state.
      has_begun: tells whether others have trained, so that we must not start without them.
      is_known: see `PeerProgress`.
      is_member: see `Rivals`. None if the shell cannot test a state, so that the head count decides.
      step: the local steps that the initial state includes.
      fragments: the history of each fragment; None starts from the run's initial parameters.
    """

    def __init__(
        self,
        own: PeerID,
        spec: CollectiveSpec,
        schedule: Schedule,
        *,
        rng: random.Random,
        founds: bool = False,
        kept: bool = False,
        verified: bool = False,
        halts: bool = False,
        has_data: bool = True,
        has_begun: Callable[[], bool] = lambda: False,
        is_known: Callable[[PeerID], bool] = lambda peer: True,
        is_member: Callable[[PeerID], bool] | None = None,
        step: int = 0,
        fragments: Sequence[Fragment] | None = None,
    ) -> None:
        self._own = own
        self._spec = spec
        self._schedule = schedule
        self._rng = rng
        self._kept = kept
        self.founds = founds and has_data
        self._has_data = has_data
        self._has_begun = has_begun
        self.awaits_holder = False
        """Training has begun, and no member with a state answers."""
        self._verified = verified
        self.step = step
        self.fragments = list(fragments or (Fragment() for _ in range(schedule.fragments)))
        self.contacts: tuple[PeerID, ...] = ()
        self.round_steps = spec.local_steps
        """A lead of more steps is clearly more work."""
        if spec.recipe:
            self.round_steps = min(spec.local_steps, max(1, schedule.steps // ROUNDS_MIN))
        rivals = None
        if is_member is not None:
            rivals = Rivals(lead=self.round_steps, steps=schedule.steps, is_member=is_member)
        self.progress = PeerProgress(
            own,
            rng=rng,
            is_known=is_known,
            lead_max=2 * spec.local_steps,
            rivals=rivals,
            # Without a recipe, a round waits this long for every peer in the DHT.
            awaits_rounds=bool(spec.recipe) or spec.gather_floor_s <= POLL_S,
        )
        self._job: Job | None = None
        self.divergence = Divergence(halts=halts)
        self._broken = 0
        self._roll_back = False
        self.ready = False
        self._stopping = Stopping()
        self._lost_until_s = math.inf
        """When training resumes even if the others' status is still unknown."""
        self._leaving_at_s = math.inf
        self._left = False
        self._looked_at_s = -math.inf
        self._calls = Calls(spec, schedule)
        self.rounds = 0
        """Successful rounds, over all fragments."""
        self.missed = 0
        self.missed_in_row = 0
        self.rejected_in_row = 0
        self.rollbacks = 0
        self.joined_early = 0
        self.last_round_s: float | None = None

    # --- what the shell reads ---

    @property
    def wake_at_s(self) -> float:
        return min(
            self.progress.wake_at_s,
            self._lost_until_s,
            self._leaving_at_s,
            self._stopping.gives_up_at_s,
        )

    @property
    def status(self) -> PeerStatus:
        """Our answer to `StatusWanted`."""
        if not self.ready:
            stored = max(fragment.version for fragment in self.fragments)
            return PeerStatus(stored if self.progress.is_resuming else 0, ())
        return PeerStatus(self.step, tuple(fragment.status for fragment in self.fragments))

    @property
    def starting(self) -> bool:
        return not self.ready

    @property
    def finished(self) -> bool:
        """Whether all steps are trained and averaged, and no member has a newer state."""
        over = self.ready and self.step >= self._schedule.steps and not self.divergence.halted
        sure = not self._is_unsure() and not self.progress.is_behind
        is_idle = self._nothing_on_its_way() and not self._last_due()
        return over and sure and is_idle and not any(map(self._lacks_last, self.fragments))

    @property
    def waiting_for_mean(self) -> bool:
        """Whether training is blocked by a late mean."""
        return self.ready and self._job is None and self._is_blocked()

    @property
    def waits_for_peers(self) -> int:
        """The number of peers still needed before training starts."""
        missing = self._spec.peers_to_start - len(self.contacts) - 1
        return max(0, missing) if self.step == 0 and not self.rounds else 0

    @property
    def steps_to_average(self) -> int:
        """The local steps until the next round of any fragment."""
        due = (self._schedule.next_due(i, self.step) for i in range(len(self.fragments)))
        return max(0, min(due) - self.step)

    # --- events ---

    def start(self, now_s: float) -> list[CollectiveEffect]:
        """Start training, or first catch up. A checkpoint of a finished run needs no catching up."""
        is_over = self.step >= self._schedule.steps and not self._last_due()
        self.ready = is_over if self._kept else self.founds
        if self.ready:
            self.progress.wake_at_s = now_s + CHECK_S
        else:
            self.progress.start_joining(now_s, counts=self._kept)
        return [*self._ask(now_s), *self._advance(now_s)]

    def handle(self, event: CollectiveEvent) -> list[CollectiveEffect]:
        """Process an event, and return its effects in execution order."""
        if self._left:
            return []
        done = [*self._take(event)]
        for peer, call in self._calls.take_deferred(self.fragments):
            done += self._called(event.now_s, peer, call) if peer in self.contacts else ()
        return [*done, *self._ask(event.now_s), *self._advance(event.now_s)]

    def _take(self, event: CollectiveEvent) -> Sequence[CollectiveEffect]:
        match event:
            case Tick() | SamplesPrepared():
                return ()
            case ContactsFound(now_s, peers):
                found = {
                    peer
                    for peer in peers
                    if peer != self._own and not self._stopping.has_gone(now_s, peer)
                }
                if self.ready and not found <= set(self.contacts):
                    self.progress.doubt(now_s)  # they may come from another partition
                self.contacts = tuple(sorted(found))
                return ()
            case Received(_, peer, message):
                if isinstance(message, RoundBegins | Joining):
                    self._saw_hash(peer, message.line)
                return self._received(event)
            case DrainWanted(now_s):
                self._leaving_at_s = min(self._leaving_at_s, now_s + _DRAIN_S)
                return [Send(peer, Leaving()) for peer in self.contacts]
            case StopWanted(now_s):
                self._stopping.stop(now_s)
                return ()
            case MeanArrived():
                return self._mean_arrived(event)
            case RoundMissed():
                return self._round_missed(event)
            case StatusAnswered(_, peer, status, stance):
                return self._status_answered(peer, status, stance)
            case LeadClaimed(now_s, peer):
                self.progress.claimed(now_s, peer)
                return ()
            case BitsDiffer(now_s, index, donors):
                self.progress.differs(now_s, index, donors)
                return ()
            case StatusFailed(_, peer, is_loading):
                self.progress.failed(peer, is_loading=is_loading)
                return ()
            case StateFetched() | StateFailed():
                self.progress.fetched(event)
                return ()
            case (
                Trained()
                | RoundBegun()
                | MeanApplied()
                | RolledBack()
                | OuterTaken()
                | StateAdopted()
            ):
                return self._job_done(event)
            case _:
                assert_never(event)

    def _received(self, event: Received) -> Sequence[CollectiveEffect]:
        match event.message:
            case RoundBegins():
                return self._called(event.now_s, event.peer, event.message)
            case Overtaken(index, lineage_hash):
                has_left = self._stopping.has_gone(event.now_s, event.peer)
                known = index < len(self.fragments) and (event.peer in self.contacts or has_left)
                if not known or not self.ready or lineage_hash in self.fragments[index].hashes:
                    return ()
                self.progress.doubt(event.now_s)
                return self._cancel(index) if self._is_alone_with(event.peer) else ()
            case Joining():
                return ()
            case Leaving():
                return self._member_left(event.now_s, event.peer)
            case _:
                raise LocalProtocolError("the shell answers this message by itself")

    def _member_left(self, now_s: float, peer: PeerID) -> list[CollectiveEffect]:
        """Forget a member, and cancel the rounds that we started before we knew that it had left."""
        effects = [
            effect
            for index, fragment in enumerate(self.fragments)
            if (self._stopping.wanted and peer in fragment.group)
            or self._waits_only_for(peer, index)
            for effect in self._cancel(index)
        ]
        if peer in self.contacts or any(peer in fragment.group for fragment in self.fragments):
            self._stopping.left(now_s, peer)
            self.contacts = tuple(other for other in self.contacts if other != peer)
        return effects

    def _waits_only_for(self, peer: PeerID, index: int) -> bool:
        """Tell whether a fragment's round needs this peer, which has not begun it."""
        fragment = self.fragments[index]
        ours = RoundBegins(index, fragment.round_version, fragment.lineage_hash)
        return self._is_alone_with(peer) and self._calls.latest.get(index) != (peer, ours)

    def _saw_hash(self, peer: PeerID, lineage_hash: bytes) -> None:
        if self.progress.rivals and any(
            lineage_hash in fragment.hashes for fragment in self.fragments
        ):
            self.progress.rivals.rejoined(peer)

    def _called(self, now_s: float, peer: PeerID, call: RoundBegins) -> Sequence[CollectiveEffect]:
        """Handle a member's announcement of a round, which we join as early as we may."""
        if call.fragment >= len(self.fragments):
            return [Blame(peer, f"announces a round of nonexistent fragment {call.fragment}")]
        if peer not in self.contacts:
            return self._look_up_members(now_s)
        fragment = self.fragments[call.fragment]
        if not self.ready:
            return []
        if call.line in fragment.hashes[1:]:
            return [Send(peer, Overtaken(call.fragment, fragment.lineage_hash))]
        self._calls.note(peer, call, fragment)
        if fragment.round == "none":
            if call.line != fragment.lineage_hash:
                self.progress.doubt(now_s)  # it has another outer state
            elif self.step >= self._schedule.steps:
                self._join_last(fragment, call.version)
            else:
                self._calls.hear(call.fragment, call.version, step=self.step)
        elif call.version > fragment.round_version and self._is_alone_with(peer):
            return self._cancel(call.fragment)
        elif call.line != fragment.lineage_hash and call.version <= fragment.round_version:
            self.progress.doubt(now_s)  # the run has forked
        elif call.version < fragment.round_version and self._is_alone_with(peer):
            return [
                Send(
                    peer, RoundBegins(call.fragment, fragment.round_version, fragment.lineage_hash)
                )
            ]
        return []

    def _is_alone_with(self, peer: PeerID) -> bool:
        """Tell whether there is no further peer. Two peers in different rounds would both stall."""
        return self.contacts in ((), (peer,))

    def _cancel(self, index: int) -> list[CollectiveEffect]:
        fragment = self.fragments[index]
        is_open = fragment.round in ("beginning", "averaging")
        if not is_open or fragment.cancelled == fragment.round_version:
            return []
        fragment.cancelled = fragment.round_version
        return [CancelRound(index, fragment.round_version)]

    def _join_last(self, fragment: Fragment, version: int) -> None:
        """Join a final round for a member's remaining work, since no other peer may be due to."""
        if fragment.round_version < version <= self._last_version:
            fragment.called_to = version

    def _look_up_members(self, now_s: float) -> list[CollectiveEffect]:
        """Look up the members again, because an unlisted peer has called. This is rate-limited."""
        if now_s < self._looked_at_s + _LOOK_S:
            return []
        self._looked_at_s = now_s
        return [LookForContacts()]

    def _mean_arrived(self, event: MeanArrived) -> Sequence[CollectiveEffect]:
        fragment = self.fragments[event.fragment]
        if fragment.round != "averaging" or fragment.round_version != event.version:
            return [DropMean(event.fragment)]
        fragment.round = "arrived"
        fragment.group = event.group
        return ()

    def _round_missed(self, event: RoundMissed) -> Sequence[CollectiveEffect]:
        fragment = self.fragments[event.fragment]
        if fragment.round == "averaging" and fragment.round_version == event.version:
            if event.may_count and not fragment.may_count:
                fragment.may_count = event.version
            if isinstance(event, MeanRejected):
                self.rejected_in_row += 1
                self._roll_back |= event.ours
            self._miss(event.now_s, fragment)
        return ()

    def _miss(self, now_s: float, fragment: Fragment) -> None:
        """Keep the local steps for the next round, and poll the members' status before it."""
        fragment.round = "none"
        fragment.has_missed = True
        self.missed += 1
        self.missed_in_row += 1
        self.progress.doubt(now_s)

    def _status_answered(
        self, peer: PeerID, status: PeerStatus, stance: Stance
    ) -> Sequence[CollectiveEffect]:
        if status.fragments and len(status.fragments) != len(self.fragments):
            return [Blame(peer, f"reports that the model has {len(status.fragments)} fragments")]
        self.progress.answered(peer, status, stance)
        return ()

    # --- work on the model ---

    def _job_done(
        self, event: Trained | RoundBegun | MeanApplied | RolledBack | OuterTaken | StateAdopted
    ) -> Sequence[CollectiveEffect]:
        job = self._job
        self._job = None
        if job is None or not isinstance(event, ANSWER_TO[type(job)]):
            raise LocalProtocolError(f"{type(event).__name__} answers no job: {job}")
        match event:
            case Trained(_, finite):
                self._trained(finite=finite, loss=event.loss)
            case RoundBegun(_, index, finite):
                return self._begun(index, finite=finite)
            case MeanApplied(now_s, index, finite):
                fragment = self.fragments[index]
                self._applied(now_s, fragment, finite=finite)
                if finite:
                    self.progress.averaged(index, fragment.lineage_hash, fragment.group)
            case StateAdopted(_, index, finite):
                taken = self.progress.adopted(index, finite=finite)
                if finite and isinstance(job, AdoptState):
                    self._adopted(index, taken, counted=job.counted)
            case OuterTaken(_, index):
                self.fragments[index].trained = 0
            case RolledBack():
                self._roll_back = False
                self._broken = 0
                self.rollbacks += 1
                for fragment in self.fragments:
                    fragment.trained = 0
        return ()

    def _adopted(self, index: int, taken: Taken, *, counted: bool) -> None:
        fragment = self.fragments[index]
        fragment.adopt(taken.version, taken.hashes, counted=counted)
        self.divergence.retry()
        self.rejected_in_row = 0
        if self._verified:
            fragment.trained = 0
        if self._ended_without_us(fragment):
            self.step = self._schedule.steps
        elif taken.version < self._schedule.steps:
            # Continue with the members' next round. Our own count may be behind it, or ahead.
            fragment.round_version = taken.version
            fragment.cancelled = 0
            due = self._schedule.next_due(index, max(taken.version, taken.step - 1))
            self.step = max(taken.version, min(self.step, due))

    def _ended_without_us(self, fragment: Fragment) -> bool:
        return fragment.version >= self._schedule.steps > fragment.round_version

    def _trained(self, *, finite: bool, loss: float | None) -> None:
        is_last = self.step + 1 >= self._schedule.steps
        self.divergence.record(finite=finite, loss=loss, first=not self.step, last=is_last)
        if self.divergence.halted:
            self._roll_back = True
            return
        self.step = min(self.step + 1, self._schedule.steps)
        self._broken = 0 if finite else self._broken + 1
        self._roll_back = self._roll_back or self._broken >= BROKEN_MAX
        if finite:
            for fragment in self.fragments:
                fragment.trained += 1

    def _begun(self, index: int, *, finite: bool) -> Sequence[CollectiveEffect]:
        fragment = self.fragments[index]
        if not finite:
            fragment.round = "none"
            self._roll_back = True
            return ()
        fragment.round = "averaging"
        call = RoundBegins(index, fragment.round_version, fragment.lineage_hash)
        called = self._rng.sample(self.contacts, min(CALLED_MAX, len(self.contacts)))
        return [Send(peer, call) for peer in called]

    def _applied(self, now_s: float, fragment: Fragment, *, finite: bool) -> None:
        if not finite:
            self._miss(now_s, fragment)
            return
        fragment.averaged()
        self.rounds += 1
        self.missed_in_row = self.rejected_in_row = 0
        self.last_round_s = now_s

    def _advance(self, now_s: float) -> list[CollectiveEffect]:
        """Start the next job, if there is one and none is running."""
        if now_s >= self._leaving_at_s or (self._is_leaving and self._nothing_on_its_way()):
            self._left = True
            return [Left()]
        if not self.ready and self.progress.settled:
            self._start_or_wait(now_s)
        self.awaits_holder &= not self.progress.has_company
        if self._job is not None:
            return []
        if self.ready and not self._is_leaving:
            self._follow_calls()
        job = self._next_job(now_s)
        self._job = job
        if job is None and self._has_stopped(now_s):
            self._stopping.is_over = True
            return [Stopped()]
        return [job] if job is not None else []

    def _start_or_wait(self, now_s: float) -> None:
        has_work = any(fragment.version or fragment.trained for fragment in self.fragments)
        is_alone = not (has_work or self.progress.has_company)
        self.awaits_holder = is_alone and self._has_begun()
        if self.awaits_holder:
            self.progress.retry(now_s, _HOLDER_POLL_S)
        elif self._may_start or self._has_final_state:
            self.ready = True
        else:
            self.progress.retry(now_s)

    @property
    def _may_start(self) -> bool:
        """Whether this peer may train from the state that it has, once it has caught up."""
        return self._has_data

    @property
    def _has_final_state(self) -> bool:
        return any(fragment.version >= self._schedule.steps for fragment in self.fragments)

    def _follow_calls(self) -> None:
        """Join announced rounds. Called between jobs, so that a step in progress is included."""
        self.step, early = self._calls.follow(self.fragments, self.step, blocked=self._is_blocked())
        self.joined_early += early

    def _next_job(self, now_s: float) -> Job | None:
        self._lost_until_s = math.inf
        for index, fragment in enumerate(self.fragments):
            taken = self.progress.to_adopt(index, fragment.status)
            if taken is not None and fragment.round == "none":
                counted = fragment.has_counted(taken.version, has_ours=taken.has_ours)
                return AdoptState(index, counted)
        if not self.ready:
            return None
        if self._roll_back:
            return RollBack()
        for index, fragment in enumerate(self.fragments):
            if fragment.trained and fragment.round == "none" and self._ended_without_us(fragment):
                return TakeOuter(index)
            if fragment.round == "arrived" and self._may_apply(fragment):
                return self._apply(index)
        if self._is_leaving or self.waits_for_peers or self.divergence.halted or not self._has_data:
            return None
        if self._stopping.wanted and self.step < self._schedule.steps:
            return self._last_job() if now_s < self._stopping.gives_up_at_s else None
        return self._train_or_average(now_s)

    def _apply(self, index: int) -> ApplyMean:
        fragment = self.fragments[index]
        overlapped = self.step > fragment.begun_at_step
        return ApplyMean(index, overlapped, fragment.round_version, fragment.next_hashes)

    def _next_due(self, index: int, after: int) -> int:
        return self._schedule.next_due(index, after)

    def _train_or_average(self, now_s: float) -> Job | None:
        for index in self._due():
            return self._begin(index)
        if self._is_blocked() or self._is_lost(now_s) or self.step >= self._schedule.steps:
            return None
        return TrainStep(self.step)

    def _begin(self, index: int) -> BeginRound:
        fragment = self.fragments[index]
        version = max(self.step, fragment.round_version + 1)
        if fragment.is_called:
            version = fragment.called_to
        fragment.begin(version=version, step=self.step)
        # An empty outer gradient counts as one step, so that the peer can complete a group.
        weight = min(max(1, fragment.trained), int(self._spec.averaging.weight_max))
        alone = all(peer in self.progress.apart for peer in self.contacts)
        alone |= version >= self._last_version and fragment.version < self._schedule.steps
        alone |= self.rejected_in_row >= REJECTIONS_MAX * len(self.fragments)
        return BeginRound(index, version, fragment.lineage_hash, weight, alone)

    def _due(self) -> list[int]:
        """Return the fragments that have local steps and a round to start now."""
        if self.step >= self._schedule.steps:
            return self._last_due()
        return [
            index
            for index, fragment in enumerate(self.fragments)
            if ((self._is_due(index) and fragment.trained) or fragment.is_called)
            and fragment.round == "none"
            and not self._must_ask_before(index)
        ]

    def _is_due(self, index: int) -> bool:
        due = self._schedule.due(self.step)
        return index in due and self.fragments[index].round_version < self.step

    def _must_ask_before(self, index: int) -> bool:
        """Tell whether we must catch up with the members before averaging this fragment."""
        has_missed = self.fragments[index].has_missed
        return self.progress.is_after(index) or (has_missed and not self.progress.settled)

    def _is_lost(self, now_s: float) -> bool:
        """Tell whether training must wait, because a round is due while we are catching up."""
        lost = any(
            fragment.round == "none" and self._is_due(index) and self._must_ask_before(index)
            for index, fragment in enumerate(self.fragments)
        )
        until_s = self.progress.since_s + _LOST_MAX_S
        if not lost or now_s >= until_s:
            return False
        self._lost_until_s = until_s
        return True

    def _last_due(self) -> list[int]:
        """Return the fragments that need a final round, for our work or a member's.

        After a missed round there are none until the members' status is known.
        """
        if self._is_unsure() or not self._has_data:
            return []
        nobody_else = self.progress.settled and not self.progress.has_rounds
        return [
            index
            for index, fragment in enumerate(self.fragments)
            if fragment.round == "none"
            and (
                fragment.trained
                or fragment.is_called
                or (nobody_else and self._lacks_last(fragment))
            )
            and fragment.round_version < self._last_version
            and not self.progress.is_after(index)
        ]

    @property
    def _last_version(self) -> int:
        return self._schedule.steps + LAST_ROUNDS_MAX

    def _lacks_last(self, fragment: Fragment) -> bool:
        """Tell whether a fragment has had no final round, and may still get one."""
        is_open = self._has_data and fragment.round_version < self._last_version
        return is_open and fragment.version < self._schedule.steps

    def _last_job(self) -> Job | None:
        """When stopping early, return the next job that averages or discards the remaining work."""
        dues = (
            (self._next_due(index, max(self.step - 1, fragment.round_version)), index)
            for index, fragment in enumerate(self.fragments)
        )
        for due, index in sorted(dues):  # the members follow only to a fragment's next round
            fragment = self.fragments[index]
            if fragment.round != "none" or not fragment.trained:
                continue
            if self._stopping.follows(fragment.group):
                return TakeOuter(index)
            if self.contacts and not self._is_unsure() and not self.progress.is_after(index):
                fragment.called_to = due
                self.step = max(self.step, due)
                return self._begin(index)
        return None

    def _has_stopped(self, now_s: float) -> bool:
        if not self._stopping.wanted or self._stopping.is_over or not self._nothing_on_its_way():
            return False
        waits = self.ready and (self._is_unsure() or self.progress.is_behind)
        return now_s >= self._stopping.gives_up_at_s or not (waits and self.contacts)

    def _is_unsure(self) -> bool:
        return self.missed_in_row > 0 and not self.progress.settled

    def _may_apply(self, fragment: Fragment) -> bool:
        ripe = self.step - fragment.begun_at_step >= self._spec.overlap_steps
        ends = self._is_leaving or self._stopping.wanted
        return ripe or ends or self.step >= self._schedule.steps

    def _is_blocked(self) -> bool:
        """Tell whether a mean is so late that training waits for it."""
        return any(
            fragment.round in ("averaging", "arrived")
            and self.step - fragment.begun_at_step >= self._spec.tau_max
            for fragment in self.fragments
        )

    # --- leaving and catching up ---

    @property
    def _is_leaving(self) -> bool:
        return self._leaving_at_s < math.inf

    def _nothing_on_its_way(self) -> bool:
        return self._job is None and all(fragment.round == "none" for fragment in self.fragments)

    def _ask(self, now_s: float) -> list[CollectiveEffect]:
        """Poll the members' status, and fetch their outer state if it is newer."""
        if self._is_leaving:
            return []
        effects = self.progress.go_on(
            now_s, self.contacts, [fragment.status for fragment in self.fragments]
        )
        self._follow_step()
        is_waiting = self.step >= self._schedule.steps and self._nothing_on_its_way()
        # Polling again would keep a peer that has missed a round out of the final one.
        is_waiting = is_waiting and not self._last_due()
        if is_waiting and self.progress.has_rounds and any(map(self._lacks_last, self.fragments)):
            self.progress.doubt(now_s)  # until the members' final round has ended
        for index, version in self.progress.rounds.items():
            if self.step < self._schedule.steps:
                self._hear_round(index, version)
            else:
                self._join_last(self.fragments[index], version)
        self.progress.rounds.clear()
        return [*effects, *self._cancel_old_rounds()]

    def _hear_round(self, index: int, version: int) -> None:
        self._calls.hear(index, version, step=self.step)

    def _follow_step(self) -> None:
        """Skip to the step that the others have reached."""
        step = self.progress.step
        if step >= self._schedule.steps and self.progress.is_behind:
            return  # if the fetch fails, our older state must not pass for the final one
        ahead = step - self.step
        comes = not self.ready and not self._kept and step > 0
        if comes or (ahead > 0 and (not self.ready or ahead > self._spec.local_steps)):
            self.step = min(step, self._schedule.steps)

    def _cancel_old_rounds(self) -> list[CollectiveEffect]:
        """Cancel our rounds on an outer state that the others have moved past."""
        return [
            effect
            for index, fragment in enumerate(self.fragments)
            if self.progress.is_far_ahead(index, fragment.lineage_hash)
            for effect in self._cancel(index)
        ]
