"""The core of a collective peer: schedules local steps and rounds, fragment by fragment.

Its `policies` decide what is trained and with whom. `final_rounds` end the run. The common rules:
  - One job runs on the model at a time: a local step, an outer gradient or an outer step. Rounds
    proceed in the background.
  - Only peers with the same outer state average together: a round includes its lineage hash.
  - A missed round changes nothing, and its work is part of the next outer gradient. The peer asks
    for the members' status and adopts their outer state if it is newer (`progress`). Until then it
    stops at the next round's step, so that it leads nobody past a round.
  - A clearly further state prevails even against a majority, if it passes a test (`rivals`). A peer
    that adopts an older state returns to its step.
  - A rejected mean counts as a missed round. The shell removes suspended peers from the contacts
    (`trust`).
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

Invariant: among honest peers, equal lineage hashes mean that a fragment's outer state results from
the same sequence of means. All peers start from one hash. Each outer step replaces it with a hash
of the previous one, the round's version and its group, and the averaging core gives a group one
mean. A mean is dropped unless it belongs to the round in flight, and an adopted state brings its
hashes with it. A partition can still fork the run, since no quorum is needed to train. The sides
then have different hashes, so they never average outer gradients of different states. The hash
covers the history and not the bits, which `lineage` compares separately.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Generic, TypeVar

from murmura.protocols.collective import final_rounds
from murmura.protocols.collective.events import (
    AskStatus,
    BitsDiffer,
    CollectiveEffect,
    CollectiveEvent,
    DropMean,
    LeadClaimed,
    MeanArrived,
    MeanRejected,
    RoundMissed,
    SamplesPrepared,
    SpeedOffered,
    SpeedTested,
    StateFailed,
    StateFetched,
    StatusAnswered,
    StatusFailed,
    Stopped,
    StopWanted,
)
from murmura.protocols.collective.jobs import Jobs
from murmura.protocols.collective.messages import (
    Joining,
    Leaving,
    Overtaken,
    PeerStatus,
    RoundBegins,
)
from murmura.protocols.collective.policies import Membership, Planning
from murmura.protocols.collective.progress import CHECK_S, RESUME_POLL_S
from murmura.protocols.collective.state import PeerState
from murmura.protocols.core import Blame, ContactsFound, DrainWanted, Left, Received, Send, Tick
from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.ids import PeerID

_DRAIN_S: Final = 10.0
_HOLDER_POLL_S: Final = 10.0

PlanningT_co = TypeVar("PlanningT_co", bound=Planning, covariant=True)


class Collective(Generic[PlanningT_co]):
    """The core of mode `collective`. `fixed_collective` and `adaptive_collective` build one."""

    def __init__(self, state: PeerState, planning: PlanningT_co, membership: Membership) -> None:
        self.state: Final = state
        self.planning: Final = planning
        self._membership = membership
        self._jobs = Jobs(state, planning)
        self.founds = state.options.founds and state.options.has_data
        self.awaits_holder = False
        """Training has begun, and no member with a state answers."""
        self._left = False

    # --- what the shell reads ---

    @property
    def wake_at_s(self) -> float:
        state = self.state
        times = [self._membership.wake_at_s, state.stopping.gives_up_at_s, state.leaving_at_s]
        if not self._membership.sleeps:
            times += [self.planning.wake_at_s, state.progress.wake_at_s, state.waits_until_s]
        return min(times)

    @property
    def status(self) -> PeerStatus:
        """Our answer to `StatusWanted`."""
        state = self.state
        if state.ready:
            status = PeerStatus(state.step, tuple(fragment.status for fragment in state.fragments))
        else:
            stored = max(fragment.version for fragment in state.fragments)
            status = PeerStatus(stored if state.progress.is_resuming else 0, ())
        return replace(status, step=0) if self._membership.only_follows else status

    @property
    def starting(self) -> bool:
        return not self.state.ready

    @property
    def finished(self) -> bool:
        """Whether all steps are trained and averaged, and no member has a newer state."""
        state = self.state
        over = state.ready and state.is_at_end and not state.divergence.halted
        sure = not state.is_unsure() and not state.progress.is_behind
        is_idle = state.is_idle() and not final_rounds.due(state)
        return over and sure and is_idle and not final_rounds.are_missing(state)

    @property
    def waiting_for_mean(self) -> bool:
        """Whether training is blocked by a late mean."""
        return self.state.ready and self.state.job is None and self.planning.is_blocked

    @property
    def waits_for_peers(self) -> int:
        """The number of peers still needed before training starts."""
        state = self.state
        missing = state.spec.peers_to_start - self._membership.others - 1
        return max(0, missing) if state.step == 0 and not state.rounds else 0

    # --- events ---

    def start(self, now_s: float) -> list[CollectiveEffect]:
        """Start training, or first catch up. A checkpoint of a finished run needs no catching up."""
        state = self.state
        state.now_s = now_s
        self.planning.start()
        is_over = state.is_at_end and not final_rounds.due(state)
        state.ready = is_over if state.options.kept else self.founds
        if state.ready:
            state.progress.wake_at_s = now_s + CHECK_S
        else:
            state.progress.start_joining(now_s, counts=state.options.kept)
            if state.options.kept and state.options.was_alone:
                state.progress.wake_at_s = now_s + RESUME_POLL_S
        return self._proceed()

    def handle(self, event: CollectiveEvent) -> list[CollectiveEffect]:
        """Process an event, and return its effects in execution order."""
        state = self.state
        state.now_s = event.now_s
        if self._left:
            return []
        effects = list(self._take(self._membership.screen(event)))
        for peer, call in state.calls.take_deferred(state.fragments):
            effects += self._called(peer, call) if peer in state.contacts else ()
        effects += self._proceed()
        polls = any(isinstance(effect, AskStatus) for effect in effects)
        return [*effects, *self._membership.requests(polls=polls)]

    def _take(self, event: CollectiveEvent) -> Sequence[CollectiveEffect]:
        state = self.state
        match event:
            case Tick() | ContactsFound():
                pass
            case SamplesPrepared() | SpeedOffered() | SpeedTested():
                return self.planning.handle(event)
            case Received():
                return self._received(event)
            case DrainWanted(now_s):
                state.leaving_at_s = min(state.leaving_at_s, now_s + _DRAIN_S)
                return [Send(peer, Leaving()) for peer in state.contacts]
            case StopWanted(now_s):
                state.stopping.stop(now_s)
            case MeanArrived():
                return self._mean_arrived(event)
            case RoundMissed():
                self._round_missed(event)
            case StatusAnswered():
                return self._status_answered(event)
            case LeadClaimed(now_s, peer):
                state.progress.claimed(now_s, peer)
            case BitsDiffer(now_s, index, donors):
                state.progress.differs(now_s, index, donors)
            case StatusFailed(_, peer, is_loading):
                state.progress.failed(peer, is_loading=is_loading)
            case StateFetched() | StateFailed():
                state.progress.fetched(event)
            case _:
                return self._jobs.done(event)
        return ()

    def _received(self, event: Received) -> Sequence[CollectiveEffect]:
        message = event.message
        if not isinstance(message, RoundBegins | Joining | Overtaken | Leaving):
            raise LocalProtocolError("the shell answers this message by itself")
        if isinstance(message, RoundBegins | Joining):
            self._saw_hash(event.peer, message.line)
        if isinstance(message, RoundBegins):
            return self._called(event.peer, message)
        return self.planning.handle(event)

    def _saw_hash(self, peer: PeerID, lineage_hash: bytes) -> None:
        rivals = self.state.progress.rivals
        if rivals and any(lineage_hash in fragment.hashes for fragment in self.state.fragments):
            rivals.rejoined(peer)

    def _called(self, peer: PeerID, call: RoundBegins) -> Sequence[CollectiveEffect]:
        state = self.state
        if not self._membership.answers_call(peer):
            return ()
        if call.fragment >= len(state.fragments):
            return [Blame(peer, f"announces a round of nonexistent fragment {call.fragment}")]
        if peer not in state.contacts:
            return state.look_up_members()
        return self.planning.handle(Received(state.now_s, peer, call))

    def _mean_arrived(self, event: MeanArrived) -> Sequence[CollectiveEffect]:
        fragment = self.state.fragments[event.fragment]
        if fragment.round != "averaging" or fragment.round_version != event.version:
            return [DropMean(event.fragment)]
        fragment.round = "arrived"
        fragment.group = event.group
        return self.planning.handle(event)

    def _round_missed(self, event: RoundMissed) -> None:
        state = self.state
        fragment = state.fragments[event.fragment]
        if fragment.round == "averaging" and fragment.round_version == event.version:
            if event.may_count and not fragment.may_count:
                fragment.may_count = event.version
            if isinstance(event, MeanRejected):
                state.rejected_in_row += 1
                self._jobs.must_roll_back |= event.ours
            state.miss_round(fragment)

    def _status_answered(self, event: StatusAnswered) -> Sequence[CollectiveEffect]:
        peer = event.peer
        status = event.status
        if status.fragments and len(status.fragments) != len(self.state.fragments):
            return [Blame(peer, f"reports that the model has {len(status.fragments)} fragments")]
        self.state.progress.answered(peer, status, event.stance, event.finished_first)
        return ()

    # --- after each event ---

    def _proceed(self) -> list[CollectiveEffect]:
        effects = list(self._membership.update())
        if not (self._membership.sleeps or self.state.is_leaving):
            effects += self._catch_up()
        return [*effects, *self._advance(), *self.planning.requests()]

    def _catch_up(self) -> list[CollectiveEffect]:
        """Poll the members' status, and fetch their outer state if it is newer."""
        state = self.state
        ours = [fragment.status for fragment in state.fragments]
        effects = state.progress.go_on(state.now_s, state.contacts, ours)
        self.planning.follow_poll()
        if state.is_at_end:
            final_rounds.follow_poll(state)
        state.progress.rounds.clear()
        return [*effects, *self._cancel_old_rounds()]

    def _cancel_old_rounds(self) -> list[CollectiveEffect]:
        """Cancel our rounds on an outer state that the others have moved past."""
        state = self.state
        return [
            effect
            for index, fragment in enumerate(state.fragments)
            if state.progress.is_far_ahead(index, fragment.lineage_hash)
            for effect in state.cancel_round(index)
        ]

    def _advance(self) -> list[CollectiveEffect]:
        """Start the next job, if there is one and none is running."""
        state = self.state
        if state.now_s >= state.leaving_at_s or (state.is_leaving and state.is_idle()):
            self._left = True
            return [Left()]
        if not state.ready and state.progress.settled:
            self._start_or_wait()
        self.awaits_holder &= not state.progress.has_company
        if state.job is not None:
            return []
        if state.ready and not state.is_leaving:
            self.planning.follow_calls()
        job = self._jobs.choose(waits_for_peers=self.waits_for_peers > 0)
        state.job = job
        if job is None and self._has_stopped():
            state.stopping.is_over = True
            return [Stopped()]
        return [job] if job is not None else []

    def _start_or_wait(self) -> None:
        state = self.state
        has_work = any(fragment.version or fragment.trained for fragment in state.fragments)
        is_alone = not (has_work or state.progress.has_company)
        self.awaits_holder = is_alone and state.options.has_begun()
        if self.awaits_holder:
            state.progress.retry(state.now_s, _HOLDER_POLL_S)
        elif (state.options.has_data and self._membership.may_start) or self._has_final_state:
            state.ready = True
        else:
            state.progress.retry(state.now_s)

    @property
    def _has_final_state(self) -> bool:
        return any(
            fragment.version >= self.state.schedule.steps for fragment in self.state.fragments
        )

    def _has_stopped(self) -> bool:
        state = self.state
        if not state.stopping.wanted or state.stopping.is_over or not state.is_idle():
            return False
        waits = state.ready and (state.is_unsure() or state.progress.is_behind)
        return state.now_s >= state.stopping.gives_up_at_s or not (waits and state.contacts)
