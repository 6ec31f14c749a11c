"""The planning of a collective run whose work is shared: each round follows a `Plan`.

A step of the run is one global batch, whoever trains it. In addition to the rules of `Collective`:
  - A member trains the samples of its share, and begins the round at its target. The others join
    after their current step, and keep what is left as a backlog.
  - Training continues while the average is in transit, until the assigned samples run out.
  - Work that is lost with a peer is not credited, so later rounds make up for it.
  - A peer outside the plan fetches the state, says `Joining`, and enters the next round with an
    empty outer gradient. Nobody waits for its download: rounds grow longer until it has caught up.
  - With `collective.spares`, it first needs a member's `admission`.
  - A peer on standby fetches nothing until its pause or the run ends, or the members stop
    training (`activity`). It then takes the run over.
  - A member that lacks its samples drops out of the plan (`data_wait`). It follows the run, and
    enters it again when it has the samples that are assigned next.
  - A peer that cannot train the last round does not end the run by itself.
  - After a missed round a peer asks where the others are, and retries. After `RETRIES` it
    continues alone; if that forks the run, one side gives way as usual.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from murmura.protocols.averaging.events import Gathering
from murmura.protocols.collective import announcements, final_rounds
from murmura.protocols.collective.adaptive.admission import Admission
from murmura.protocols.collective.adaptive.assignment import Assignment
from murmura.protocols.collective.adaptive.reserve import SampledMembership
from murmura.protocols.collective.adaptive.roster import Roster
from murmura.protocols.collective.adaptive.seating import Seating
from murmura.protocols.collective.adaptive.timing import RETRIES, Timing
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import (
    AdoptState,
    ApplyMean,
    BeginRound,
    CollectiveEffect,
    DropMean,
    Job,
    MeanApplied,
    MeanArrived,
    RolledBack,
    SamplesPrepared,
    SpeedOffered,
    SpeedTested,
    StateAdopted,
    TimedStep,
    TrainStep,
)
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.messages import Joining, Leaving, Overtaken, RoundBegins
from murmura.protocols.collective.plan import (
    CONFIRMED_MAX,
    OuterRates,
    Plan,
    WorkReport,
    member_name,
    report_of,
    to_bytes,
)
from murmura.protocols.collective.planner import next_plan
from murmura.protocols.collective.policies import JobResult, PlanningEvent
from murmura.protocols.collective.recipe import Budget
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.spot_checks import SpotCheck, Verifier
from murmura.protocols.collective.state import PeerOptions, PeerState
from murmura.protocols.core import Received, Trained
from murmura.protocols.ids import PeerID

_EMPTY_WEIGHT: Final = 1e-6
"""The weight of an outer gradient without samples, because weights must be positive."""


def adaptive_collective(
    own: PeerID,
    spec: CollectiveSpec,
    budget: Budget,
    options: PeerOptions,
    *,
    first_step: int = 0,
    is_streamed: bool = False,
) -> Collective[AdaptivePlanning]:
    """Return the core of a run with `collective.recipe`. For the keywords, see `Assignment`."""
    state = PeerState(own, spec, Schedule(1, spec.local_steps, budget.steps), options)
    assignment = Assignment(state, budget, first_step=first_step, is_streamed=is_streamed)
    roster = Roster(state, assignment)
    membership = SampledMembership(state, assignment, roster)
    return Collective(state, AdaptivePlanning(state, assignment, roster, membership), membership)


class AdaptivePlanning:
    """The `Planning` that derives each round's plan from the reports in the previous one."""

    def __init__(
        self,
        state: PeerState,
        assignment: Assignment,
        roster: Roster,
        membership: SampledMembership,
    ) -> None:
        self._state = state
        self.assignment = assignment
        self.roster = roster
        self.membership = membership
        self.admission = Admission(state, assignment, roster)
        self._timing = Timing(state, assignment, roster, membership, self.admission)
        self._verifier = Verifier(assignment.name, assignment.budget, state.options.rng)
        self.seating = Seating(state, assignment, roster)
        self._reports: dict[bytes, WorkReport] = {}
        self._check: SpotCheck | None = None
        self._outcome: tuple[OuterRates, Plan] | None = None
        """The outer rates and next plan of the mean that has arrived."""
        self._open_s = 0.0
        """The time that this plan leaves for downloads."""
        self._begun_s = 0.0
        self._began_alone = False
        self._resume()

    def _resume(self) -> None:
        state = self._state
        assignment = self.assignment
        fragment = assignment.fragment
        state.step = max(state.step, min(fragment.version, assignment.budget.steps))
        assignment.follow_plan(trained_to=state.step if fragment.trained else 0)
        if fragment.may_count:
            assignment.work.submitted = assignment.work.samples
        self._stay_before_end()

    @property
    def wake_at_s(self) -> float:
        return self.assignment.data.changes_at_s(self._state.now_s)

    @property
    def is_blocked(self) -> bool:
        return self.assignment.fragment.round != "none" and not self.assignment.work.backlog

    @property
    def is_last_step(self) -> bool:
        return self.assignment.is_last_round and not self.assignment.work.backlog

    @property
    def steps_to_average(self) -> int:
        share = self.assignment.share
        return max(0, -((self.assignment.fresh - share.target) // share.batch)) if share else 0

    @property
    def gathering(self) -> Gathering:
        """The peers that the current round waits for, and for how long."""
        return self._timing.gathering(self._verifier.delay_s + self.seating.delay_s)

    # --- what has happened ---

    def start(self) -> None:
        self.assignment.planned_s = self.roster.activity.advanced_s = self._state.now_s

    def handle(self, event: PlanningEvent) -> Sequence[CollectiveEffect]:
        state = self._state
        match event:
            case MeanArrived():
                return self._mean_arrived(event)
            case SamplesPrepared(now_s, positions):
                if self.assignment.lacks_data:
                    state.progress.doubt(now_s)
                self.assignment.data.prepared(positions)
            case SpeedTested():
                self.seating.tested(event)
            case SpeedOffered():
                self.seating.offers.answered(event)
            case Received(_, peer, RoundBegins() as call):
                return self._called(peer, call)
            case Received(_, peer, Overtaken() as message):
                return self._overtaken(peer, message)
            case Received(_, peer, Joining()) if peer not in state.contacts:
                state.stopping.returned(peer)
                return state.look_up_members()
            case Received(_, peer, Joining(lineage_hash)):
                self.roster.note_joining(peer, lineage_hash)
            case Received(_, peer, Leaving()):
                effects = announcements.member_left(state, peer, self.roster.waits_only_for)
                self.roster.note_leaving(peer)
                return effects
        return ()

    def _called(self, peer: PeerID, call: RoundBegins) -> Sequence[CollectiveEffect]:
        fragment = self.assignment.fragment
        self.roster.note_call(peer, call)
        if self.assignment.is_over or call.line in fragment.hashes[1:]:
            return announcements.called(self._state, peer, call)
        if self._began_alone:  # once our round is applied, the caller hears that it is overtaken
            self._state.calls.note(peer, call, fragment)
        is_averaging = fragment.round != "none" and not self.assignment.is_outside
        is_founders_round = self.assignment.has_lone_start and not self.assignment.plan.shares
        is_in_step = is_averaging and not is_founders_round and peer in self.roster.members()
        if call.line != fragment.lineage_hash and not is_in_step:
            self._state.progress.doubt(self._state.now_s)
        return ()

    def _overtaken(self, peer: PeerID, message: Overtaken) -> Sequence[CollectiveEffect]:
        assignment = self.assignment
        if message.fragment == 0 and assignment.is_outside and peer in self.roster.members():
            return () if message.line in assignment.fragment.hashes else self._state.cancel_round(0)
        return announcements.overtaken(self._state, peer, message)

    def _mean_arrived(self, event: MeanArrived) -> Sequence[CollectiveEffect]:
        state = self._state
        assignment = self.assignment
        if assignment.is_outside and not assignment.has_asked and self._lacks_members(event.group):
            # A peer that sees no members may still keep this mean.
            assignment.fragment.may_count = assignment.fragment.may_count or event.version
            state.miss_round(assignment.fragment)
            return [DropMean(0)]
        if len(event.group) > 1:
            assignment.work.timed_round(event.now_s - self._begun_s, event.waited_s)
        self._reports = reports = {
            member_name(peer): report_of(note, spot_checks=state.spec.spot_checks)
            for peer, note in zip(event.group, event.notes, strict=True)
        }
        if assignment.data.is_streamed:
            self.roster.note_empty_reports(event, reports)
        if state.spec.spot_checks:
            self._check = self._verifier.choose(assignment.plan, reports)
        self._open_s = self.admission.open_s if len(reports) == 1 else 0.0
        self._outcome = next_plan(
            assignment.budget,
            assignment.plan,
            event.version,
            reports,
            alone_s=assignment.work.alone_s,
            open_s=self._open_s,
        )
        return ()

    def _lacks_members(self, group: Sequence[PeerID]) -> bool:
        """Tell whether a group has only joining peers, or perhaps one that has lost its seat."""
        members = self.roster.members()
        is_invited = self._state.spec.spot_checks and self.membership.needs_invitation
        needed = 2 if is_invited and len(members) > 2 else 1
        return len(set(group).intersection(members)) < needed

    def job_done(self, job: Job, result: JobResult) -> None:
        assignment = self.assignment
        if isinstance(result, TimedStep):
            assignment.work.timed_step(result.samples, result.gradient_s, result.overhead_s)
        match result:
            case Trained() if not self._state.divergence.halted:
                self._state.step = assignment.step_reached()
            case RolledBack():
                assignment.work.rolled_back(in_transit=assignment.fragment.round != "none")
            case MeanApplied() if isinstance(job, ApplyMean):
                if job.check:
                    self._verifier.checked(job.check, result.wins)
                if result.finite and job.plan:
                    self._applied(job.plan)
            case StateAdopted() if result.finite and isinstance(job, AdoptState):
                self._adopted(counted=job.counted)

    def _applied(self, plan: Plan) -> None:
        fragment = self.assignment.fragment
        work = self.assignment.work
        ended = self.assignment.plan
        was_open_ended = self.assignment.is_open_ended
        fragment.plan = plan
        fragment.trained = max(0, fragment.trained)
        work.averaged()
        if was_open_ended and (share := plan.share_of(self.assignment.name)):
            work.keep(share.backlog - work.samples)
        if self._began_alone:
            work.timed_alone(self._state.now_s - self._begun_s)
        if len(plan.shares) < len(fragment.group):
            work.group_shrank()
        self.seating.averaged(ended, self._reports)
        if self.assignment.unseated == self.assignment.name:
            self.membership.leave_seat()
        self.assignment.follow_plan()
        self.roster.averaged()
        self.admission.averaged(is_open=bool(self._open_s))

    def _adopted(self, *, counted: bool) -> None:
        assignment = self.assignment
        fragment = assignment.fragment
        fragment.group = ()
        self.admission.averaged(is_open=False)
        fragment.trained = max(0, fragment.trained)
        reached = max(fragment.version, assignment.first_plan.version - 1)
        self._state.step = min(assignment.budget.steps, reached)
        if counted:
            assignment.work.averaged()
        else:
            assignment.work.release()
        self.seating.follow_plan()
        assignment.follow_plan()

    def follow_poll(self) -> None:
        self._stay_before_end()
        if self._state.is_at_end:
            return
        fragment = self.assignment.fragment
        for index, version in self._state.progress.rounds.items():
            for peer in self.roster.members()[:1]:
                self.roster.heard[peer] = RoundBegins(index, version, fragment.lineage_hash)
            has_missed = fragment.round == "none" and version <= fragment.round_version
            if has_missed and self.assignment.is_outside and not self.roster.standby_until:
                # With its mean, we can enter the next round. No call would come in time for that.
                self._state.progress.doubt(self._state.now_s)

    def _stay_before_end(self) -> None:
        """Only the final average ends the run."""
        assignment = self.assignment
        if not assignment.is_over and assignment.fragment.round == "none":
            self._state.step = min(self._state.step, assignment.budget.steps - 1)

    def follow_calls(self) -> None:
        """No steps are skipped: `Timing` decides when to join an announced round."""

    # --- what to do ---

    def next_job(self) -> TrainStep | BeginRound | None:
        state = self._state
        assignment = self.assignment
        if assignment.is_over:
            assignment.data.want(state.now_s, ())
            return self.begin(0) if final_rounds.due(state) else None
        if assignment.share is None and not assignment.plan.shares:
            assignment.share_first_batch()
        assignment.data.want(state.now_s, self._next_samples())
        return self.begin(0) if self._timing.is_due() else assignment.take_step()

    def _next_samples(self) -> tuple[int, ...]:
        """Return the samples that we need next.

        Outside the plan, these are the first unassigned ones. They matter to a peer that has lacked
        data, and to one that may have to take the run over.
        """
        assignment = self.assignment
        batch = assignment.budget.batch
        if assignment.share is not None and assignment.work.backlog:
            return assignment.work.peek(min(assignment.share.batch, batch))
        if (assignment.data.is_waiting or assignment.has_asked) and not self.roster.standby_until:
            return tuple(range(assignment.plan.cursor, assignment.plan.cursor + batch))
        return ()

    def next_due(self, index: int, after: int) -> int:
        return self._timing.next_version()

    def begin(self, index: int) -> BeginRound:
        state = self._state
        assignment = self.assignment
        if not assignment.is_over:
            version = self._timing.called_version() or self._timing.next_version()
            assignment.fragment.called_to = version
            state.step = min(assignment.budget.steps, version)
            state.joined_early += self.steps_to_average > 0
        peers = self.roster.expected()
        joining = self.roster.joining.keys() & state.contacts
        report = assignment.work.submit(joining=not peers.issuperset(joining))
        begun = state.begin_round(index)
        gives_up = assignment.misses - state.rejected_in_row >= RETRIES
        self._begun_s = state.now_s
        self._began_alone = begun.alone or not peers or gives_up
        votes = (*self.seating.votes(), *self._verifier.confirmed(assignment.plan))
        return replace(
            begun,
            weight=min(report.samples, state.spec.averaging.weight_max) or _EMPTY_WEIGHT,
            alone=self._began_alone and not self.membership.needs_invitation,
            note=to_bytes(replace(report, confirmed=votes[:CONFIRMED_MAX])),
        )

    def apply(self, index: int) -> ApplyMean:
        assert self._outcome is not None
        rates, plan = self._outcome
        fragment = self.assignment.fragment
        return ApplyMean(
            index,
            overlapped=fragment.trained > fragment.submitted,
            version=fragment.round_version,
            hashes=fragment.next_hashes,
            rates=rates,
            plan=plan,
            check=self._check,
        )

    def requests(self) -> Sequence[CollectiveEffect]:
        return *self.assignment.data.requests(), *self.seating.questions()
