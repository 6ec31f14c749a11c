"""One peer of a collective run whose work is shared: each round follows a `Plan`.

A step of the run is one global batch, whoever trains it. In addition to the rules of `Collective`:
  - A member trains the samples of its share, and begins the round at its target. The others join
    after their current step, and keep what is left as a backlog.
  - Training continues while the average is in transit, until the assigned samples run out.
  - Work that is lost with a peer is not credited, so later rounds make up for it.
  - A peer outside the plan fetches the state, says `Joining`, and enters the next round with an
    empty outer gradient. Nobody waits for its download: rounds grow longer until it has caught up.
  - A peer on standby fetches nothing until its pause or the run ends, or the members stop
    training (`activity`). It then takes the run over.
  - A member that lacks its samples drops out of the plan (`data_wait`). It follows the run, and
    enters it again when it has the samples that are assigned next.
  - A peer that cannot train the last round does not end the run by itself.
  - After a missed round a peer asks where the others are, and retries. After `_RETRIES` it
    continues alone; if that forks the run, one side gives way as usual.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from murmura.protocols.averaging.events import Gathering
from murmura.protocols.collective.activity import Activity
from murmura.protocols.collective.collective import BROKEN_MAX, CALLED_MAX, Collective
from murmura.protocols.collective.data_wait import DataWait
from murmura.protocols.collective.events import (
    ApplyMean,
    AskStatus,
    BeginRound,
    CollectiveEffect,
    CollectiveEvent,
    DropMean,
    Job,
    MeanApplied,
    MeanArrived,
    RolledBack,
    SamplesPrepared,
    StepWork,
    TimedStep,
    TrainStep,
)
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.messages import (
    Joining,
    Overtaken,
    PeerStatus,
    RoundBegins,
    Stance,
)
from murmura.protocols.collective.plan import (
    OuterRates,
    Plan,
    Report,
    Share,
    member_name,
    report_of,
    to_bytes,
)
from murmura.protocols.collective.planner import first_plan, next_plan
from murmura.protocols.collective.progress import CHECK_S, Taken
from murmura.protocols.collective.recipe import ALONE_S, Budget
from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.spot_checks import SpotCheck, Verifier
from murmura.protocols.collective.workload import Workload
from murmura.protocols.core import ContactsFound, Received, Send
from murmura.protocols.ids import PeerID

_RETRIES: Final = 2
_EMPTY_WEIGHT: Final = 1e-6
"""The weight of an outer gradient without samples, because weights must be positive."""
_JOINING_S: Final = 60.0
"""How long a `Joining` peer is assumed to be downloading."""
_CEILING_FLOORS: Final = 5
_SILENT_MAX_S: Final = 3600.0


class AdaptiveCollective(Collective):
    """The core of a run with `collective.recipe`. Such a run has one fragment.

    Args:
      first_step: where the run starts.
      is_streamed: see `DataWait`.
      options: those of `Collective`.
    """

    def __init__(
        self,
        own: PeerID,
        spec: CollectiveSpec,
        budget: Budget,
        *,
        first_step: int = 0,
        is_streamed: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(own, spec, Schedule(1, spec.local_steps, budget.steps), **options)
        (self._fragment,) = self.fragments
        self.budget = budget
        self.workload = Workload()
        self._data = DataWait(is_streamed=is_streamed)
        self._activity = Activity()
        self._seems_idle = False
        """Members may have stopped waiting for us, because we lacked data."""
        self._name = member_name(own)
        self._first_plan = first_plan(budget, first_step)
        self._now_s = self._begun_s = 0.0
        self._began_alone = False
        self._outcome: tuple[OuterRates, Plan] | None = None
        """The outer rates and next plan of the mean that has arrived."""
        self._verifier = Verifier(self._name, budget, self._rng)
        self._check: SpotCheck | None = None
        self._heard: dict[PeerID, RoundBegins] = {}
        self._joining: dict[PeerID, tuple[bytes, float]] = {}
        """The lineage hash of each joining peer, and when it was announced."""
        self._first_worker = own
        """A peer that has samples in the first round, however small the batch is."""
        self._announced = b""
        self._announce_at_s = math.inf
        self.step = max(self.step, min(self._fragment.version, budget.steps))
        self._follow_plan(trained_to=self.step if self._fragment.trained else 0)
        if self._fragment.may_count:
            self.workload.submitted = self.workload.samples
        self._follow_step()

    # --- what the shell reads ---

    @property
    def wake_at_s(self) -> float:
        return min(super().wake_at_s, self._announce_at_s, self._data.changes_at_s(self._now_s))

    @property
    def plan(self) -> Plan:
        return self._fragment.plan or self._first_plan

    @property
    def status(self) -> PeerStatus:
        """A peer that only follows the run reports step 0, so that its old state outvotes nobody."""
        return replace(super().status, step=0) if self._only_follows else super().status

    @property
    def _only_follows(self) -> bool:
        return self.is_outside or (self.lacks_data and not self.workload.samples)

    @property
    def lacks_data(self) -> bool:
        return self._data.has_stalled(self._now_s)

    @property
    def stands_still(self) -> bool:
        """Whether the members have made no progress for long, as seen by a peer without a share."""
        if self.share is not None or self._is_over or self.progress.is_fetching:
            return False
        return self._now_s >= self._still_at_s

    @property
    def _still_at_s(self) -> float:
        """It takes two polls to see any progress."""
        return self._activity.advanced_s + self._silent_s + 2 * CHECK_S

    @property
    def _silent_s(self) -> float:
        """How long working members may take to announce a round."""
        return min(_SILENT_MAX_S, 3 * self.plan.round_s) + self._spec.gather_ceiling_s

    @property
    def standby_until(self) -> int:
        """The step at which this peer's standby ends; 0 if it is not on standby."""
        until = next((item.until for item in self.plan.standby if item.name == self._name), 0)
        is_spared = until and self.is_outside and self._members()
        return until if is_spared and self._now_s < self._still_at_s else 0

    @property
    def run_step(self) -> int:
        """The run's progress. On standby it is known only from the rounds that members announce."""
        if not self.standby_until:
            return self.step
        heard = [self._heard[peer].version for peer in self._members() if peer in self._heard]
        return min(self.budget.steps, max(self.step, statistics.median_low(heard or [0])))

    @property
    def steps_to_average(self) -> int:
        share = self.share
        return max(0, -((self._fresh - share.target) // share.batch)) if share else 0

    @property
    def gathering(self) -> Gathering:
        """The peers that the current round waits for, and for how long."""
        lineage_hash = self._fragment.lineage_hash
        plan = self.plan
        spec = self._spec
        ready = {peer for peer, (its, _) in self._joining.items() if its == lineage_hash}
        ready |= {peer for peer, call in self._heard.items() if call.line == lineage_hash}
        peers = frozenset(self._members()) | ready.intersection(self.contacts)
        if not plan.shares:
            # Only our own speed is known. The others may need as long again for their first step.
            step_s = self.workload.cost.step_s(self.share.batch) if self.share else 0.0
            floor_s = max(spec.gather_floor_s, step_s)
            return Gathering(peers, floor_s, max(spec.gather_ceiling_s, 2 * step_s))
        # Waiting for one member pays until the others could have done its share themselves.
        floor_s = max(spec.gather_floor_s, 2 * plan.step_s, plan.round_s / max(2, len(peers)))
        floor_s = min(floor_s, max(spec.gather_ceiling_s, self._own_step_s * 2))
        floor_s += self._grace_s + self._verifier.delay_s + self._last_round_lead_s
        return Gathering(peers, floor_s, _CEILING_FLOORS * floor_s)

    @property
    def _last_round_lead_s(self) -> float:
        """How much sooner one member may finish than another. Nobody joins the last round early."""
        work_s = [share.target * share.sample_s for share in self.plan.shares]
        if self.plan.version < self.budget.steps or not any(work_s):
            return 0.0
        return self.plan.round_s * (1 - min(work_s) / max(work_s))

    def allow_delay(self, seconds: float) -> None:
        """Members evaluate during this round, and some may take this much longer than we did."""
        self._grace_s: float = seconds

    # --- the plan ---

    def _follow_plan(self, *, trained_to: int = 0) -> None:
        """Take on our share. After a restart, skip the samples up to the step that was reached."""
        self.share = share = self.plan.share_of(self._name)
        self._planned_s = self._now_s
        self._misses = 0
        self._has_asked = False
        self._grace_s = 0.0
        if share is None:
            self.workload.release()
            return
        skipped = (
            max(0, trained_to * self.budget.batch - self.plan.done) * share.target // self._span
        )
        # The step was rounded down, but samples are trained in whole batches.
        skipped += max(0, min(-skipped % share.batch, share.backlog + share.count - skipped))
        self.workload.samples += skipped
        first = share.start + max(0, skipped - share.backlog)
        self.workload.assign(range(first, share.start + share.count))

    def _share_first_batch(self) -> None:
        peers = sorted((self._own, *self.contacts))
        positions = range(self.plan.done, self.plan.cursor)[peers.index(self._own) :: len(peers)]
        count = len(positions)
        self._first_worker = peers[0]
        self.share = Share(name=self._name, batch=max(1, count), target=count, start=0, count=0)
        if not self._fragment.trained:
            self.workload.assign(positions)

    def _members(self) -> list[PeerID]:
        """Return the other members of the plan that are still in the run, and train."""
        names = {share.name for share in self.plan.shares}
        peers = (peer for peer in self.contacts if peer not in self.progress.apart)
        peers = (peer for peer in peers if not self._activity.is_idle(peer, self._fragment.version))
        return [peer for peer in peers if not names or member_name(peer) in names]

    @property
    def _is_over(self) -> bool:
        return self._fragment.version >= self.budget.steps

    @property
    def is_outside(self) -> bool:
        """The current round has no share for this peer."""
        return bool(self.plan.shares) and self.share is None and not self._is_over

    @property
    def _span(self) -> int:
        return sum(share.target for share in self.plan.shares) or self.budget.batch

    @property
    def _own_step_s(self) -> float:
        return self.workload.cost.step_s(self.budget.batch)

    @property
    def _fresh(self) -> int:
        """Samples that we have trained and not sent."""
        in_transit = self.workload.submitted if self._fragment.round != "none" else 0
        return self.workload.samples - in_transit

    def _position(self, share: Share) -> float:
        """Estimate the run's progress in steps from our own."""
        samples = min(self.workload.samples, 2 * share.target) * self._span / max(1, share.target)
        return (self.plan.done + samples) / self.budget.batch

    # --- events ---

    def start(self, now_s: float) -> list[CollectiveEffect]:
        self._now_s = self._planned_s = self._activity.advanced_s = now_s
        return [*super().start(now_s), *self._data.requests()]

    def handle(self, event: CollectiveEvent) -> list[CollectiveEffect]:
        self._now_s = event.now_s
        self._seems_idle |= self.lacks_data
        if isinstance(event, TimedStep):
            self.workload.timed_step(event.samples, event.gradient_s, event.overhead_s)
        elif isinstance(event, RolledBack):
            self.workload.rolled_back(in_transit=self._fragment.round != "none")
        elif isinstance(event, MeanApplied) and self._check:
            self._verifier.checked(self._check, event.wins)
        elif isinstance(event, SamplesPrepared):
            if self.lacks_data:
                self.progress.doubt(event.now_s)
            self._data.prepared(event.positions)
        elif isinstance(event, ContactsFound):
            self._activity.keep_only(frozenset(event.peers))
        effects = [*super().handle(event), *self._data.requests()]
        asks = any(isinstance(effect, AskStatus) for effect in effects)
        return [*effects, *self._ask_for_work(asks=asks)]

    def _ask_for_work(self, *, asks: bool) -> list[CollectiveEffect]:
        """Say `Joining` with each poll and each new state, and when our data is back."""
        now_s = self._now_s
        lineage_hash = self._fragment.lineage_hash
        resumes = self._seems_idle and not self.lacks_data and self._fragment.round == "none"
        self._seems_idle &= not resumes
        is_joining = resumes or not self.ready or self.is_outside or self.progress.is_behind
        wants_work = not (self.standby_until or self._is_leaving or self.lacks_data)
        if not (is_joining and wants_work):
            self._announce_at_s = math.inf
        elif resumes or asks or lineage_hash != self._announced or now_s >= self._announce_at_s:
            self._announce_at_s = now_s + _JOINING_S / 2  # a download may take hours
            self._announced = lineage_hash
            return [Send(peer, Joining(lineage_hash)) for peer in self.contacts[:CALLED_MAX]]
        return []

    def _received(self, event: Received) -> Sequence[CollectiveEffect]:
        match event.message:
            case Joining() if event.peer not in self.contacts:
                self._stopping.returned(event.peer)
                return self._look_up_members(event.now_s)
            case Joining(lineage_hash):
                self._joining[event.peer] = lineage_hash, event.now_s
                if lineage_hash == self._fragment.lineage_hash:
                    self._activity.resumed(event.peer)
                return ()
            case Overtaken(0, lineage_hash) if self.is_outside and event.peer in self._members():
                return () if lineage_hash in self._fragment.hashes else self._cancel(0)
            case _:
                return super()._received(event)

    def _waits_only_for(self, peer: PeerID, index: int) -> bool:
        call = self._heard.get(peer)
        return self.gathering.peers == {peer} and not (
            call and call.line == self._fragment.lineage_hash
        )

    def _called(self, now_s: float, peer: PeerID, call: RoundBegins) -> Sequence[CollectiveEffect]:
        fragment = self._fragment
        if call.fragment or peer not in self.contacts:
            return super()._called(now_s, peer, call)
        self._heard[peer] = call  # it may be for a state that we are about to have
        if self._is_over or call.line in fragment.hashes[1:]:
            return super()._called(now_s, peer, call)
        is_in_step = fragment.round != "none" and peer in self._members() and not self.is_outside
        if call.line != fragment.lineage_hash and not is_in_step:
            self.progress.doubt(now_s)
        return ()

    def _status_answered(
        self, peer: PeerID, status: PeerStatus, stance: Stance
    ) -> Sequence[CollectiveEffect]:
        self._activity.answered(self._now_s, peer, status)
        is_donor = peer in self.progress.repairs.get(0, ())
        if self.ready and len(status.fragments) == 1 and not is_donor and self._ignores(status):
            # Peers in step with us must count, or one Byzantine peer would outvote them.
            if status.step and self._is_alongside(status):
                self.progress.alongside.add(peer)
            status = PeerStatus(0, ())
        return super()._status_answered(peer, status, stance)

    def _ignores(self, status: PeerStatus) -> bool:
        """Rounds may be shorter than a poll, so a different state is not always news."""
        ours = self._fragment
        (theirs,) = status.fragments
        if theirs.version < self.standby_until:
            return True
        if self.lacks_data and status.step and ours.version < theirs.version < self._next_look:
            return True
        if self._only_follows and not status.step and theirs.lines[0] == ours.lineage_hash:
            return True
        if theirs.version < ours.version and (not status.step or theirs.lines[0] in ours.hashes):
            return True
        return self._is_alongside(status)

    @property
    def _next_look(self) -> int:
        """The version that a peer without data fetches next, so as not to download every round."""
        return min(self.budget.steps, self._fragment.version + self.round_steps)

    def _is_alongside(self, status: PeerStatus) -> bool:
        ours = self._fragment
        (theirs,) = status.fragments
        in_majority = 2 * len(ours.group) > len(self.contacts) + 1 and self.share is not None
        is_running = not (self.missed_in_row or self._is_over or self.divergence.halted)
        is_running = is_running and not self.lacks_data
        return in_majority and is_running and theirs.version <= self.plan.version

    def _mean_arrived(self, event: MeanArrived) -> Sequence[CollectiveEffect]:
        if dropped := super()._mean_arrived(event):
            return dropped
        if self.is_outside and not self._has_asked and not set(event.group) & set(self._members()):
            # This group has only joining peers. One that sees no members may still keep its mean.
            self._fragment.may_count = self._fragment.may_count or event.version
            self._miss(event.now_s, self._fragment)
            return [DropMean(0)]
        if len(event.group) > 1:
            self.workload.timed_round(event.now_s - self._begun_s)
        reports = {
            member_name(peer): report_of(note, spot_checks=self._spec.spot_checks)
            for peer, note in zip(event.group, event.notes, strict=True)
        }
        if self._data.is_streamed:
            self._note_empty_reports(event, reports)
        if self._spec.spot_checks:
            self._check = self._verifier.choose(self.plan, reports)
        alone_s = self.workload.alone_s
        self._outcome = next_plan(self.budget, self.plan, event.version, reports, alone_s=alone_s)
        return ()

    def _note_empty_reports(self, event: MeanArrived, reports: Mapping[bytes, Report]) -> None:
        """A member that has trained none of its samples lacks them, and is not waited for again."""
        for peer in event.group:
            report = reports[member_name(peer)]
            if report.samples or not report.backlog:
                continue
            self._activity.withdrew(peer, event.version)
            if peer == self._own:
                self._seems_idle = True
                self._data.has_withdrawn = self._data.is_late(event.now_s)

    def _miss(self, now_s: float, fragment: Fragment) -> None:
        super()._miss(now_s, fragment)
        self._misses += 1

    def _trained(self, *, finite: bool, loss: float | None) -> None:
        is_last = self.plan.version >= self.budget.steps and not self.workload.backlog
        self.divergence.record(finite=finite, loss=loss, first=not self.step, last=is_last)
        self._broken = 0 if finite else self._broken + 1
        self._roll_back |= self.divergence.halted or self._broken >= BROKEN_MAX
        self._fragment.trained += finite
        if not self.divergence.halted:
            self.step = self._step_reached()

    def _step_reached(self) -> int:
        assert self.share is not None
        return max(self.step, min(int(self._position(self.share)), self.plan.version))

    def _applied(self, now_s: float, fragment: Fragment, *, finite: bool) -> None:
        super()._applied(now_s, fragment, finite=finite)
        if finite and self._outcome is not None:
            fragment.plan = self._outcome[1]
            fragment.trained = max(0, fragment.trained)
            self.workload.averaged()
            self._activity.advanced_s = now_s
            if self._began_alone:
                self.workload.timed_alone(now_s - self._begun_s)
            if len(fragment.plan.shares) < len(fragment.group):
                self.workload.group_shrank()
            self._follow_plan()
            self._heard = {
                p: call for p, call in self._heard.items() if call.line == fragment.lineage_hash
            }
            self._joining = {
                peer: said
                for peer, said in self._joining.items()
                if peer not in fragment.group and now_s < said[1] + _JOINING_S
            }

    def _adopted(self, index: int, taken: Taken, *, counted: bool) -> None:
        super()._adopted(index, taken, counted=counted)
        fragment = self._fragment
        fragment.plan = taken.plan
        fragment.group = ()
        fragment.trained = max(0, fragment.trained)
        self.step = min(self.budget.steps, max(taken.version, self._first_plan.version - 1))
        if counted:
            self.workload.averaged()
        else:
            self.workload.release()
        self._follow_plan()

    # --- what to do next ---

    def _follow_step(self) -> None:
        """Only the final average ends the run."""
        if not self._is_over and self._fragment.round == "none":
            self.step = min(self.step, self.budget.steps - 1)

    def _follow_calls(self) -> None:
        """Do nothing: `_train_or_average` handles announced rounds."""

    def _hear_round(self, index: int, version: int) -> None:
        for peer in self._members()[:1]:
            self._heard[peer] = RoundBegins(index, version, self._fragment.lineage_hash)

    def _next_due(self, index: int, after: int) -> int:
        """A round that we cannot train ends at the step that it has reached, if that matters.

        It does in the last one, which is then planned again, and if nobody else trains the rest.
        """
        version = self.plan.version
        fragment = self._fragment
        ends_run = version >= self.budget.steps and (self.is_outside or self.lacks_data)
        if ends_run or (self.lacks_data and not self.gathering.peers):
            version = max(self.step, fragment.version + 1)
        return max(version, fragment.round_version + 1)

    def _may_apply(self, fragment: Fragment) -> bool:
        return True

    def _is_blocked(self) -> bool:
        return self._fragment.round != "none" and not self.workload.backlog

    def _apply(self, index: int) -> ApplyMean:
        assert self._outcome is not None
        rates, plan = self._outcome
        overlapped = self._fragment.trained > self._fragment.submitted
        return replace(
            super()._apply(index), overlapped=overlapped, rates=rates, plan=plan, check=self._check
        )

    def _train_or_average(self, now_s: float) -> Job | None:
        if self._is_over:
            self._data.want(now_s, ())
            return super()._train_or_average(now_s)
        if self.share is None and not self.plan.shares:
            self._share_first_batch()
        share = self.share
        self._data.want(now_s, self._next_samples())
        if self._fragment.round == "none" and not self._must_ask_before(0):
            is_due = self._is_share_due(share) if share else self._is_entry_due()
            if is_due:
                return self._begin(0)
        if share is None or not self.workload.backlog or self.step >= self.budget.steps:
            return None
        if self._data.is_waiting:
            return None
        progress = min(self._position(share), self.budget.steps - 1)
        positions = self.workload.take(min(share.batch, self.budget.batch))
        return TrainStep(
            self._step_reached() - 1, StepWork(positions, progress, self.plan.lr_scale)
        )

    def _next_samples(self) -> tuple[int, ...]:
        """Return the samples that we need next.

        Outside the plan, these are the first unassigned ones. They matter to a peer that has lacked
        data, and to one that may have to take the run over.
        """
        batch = self.budget.batch
        if self.share is not None and self.workload.backlog:
            return self.workload.peek(min(self.share.batch, batch))
        if (self._data.is_waiting or self._has_asked) and not self.standby_until:
            return tuple(range(self.plan.cursor, self.plan.cursor + batch))
        return ()

    def _call(self) -> int:
        """Return the version under which others have begun this round, or 0."""
        fragment = self._fragment
        valid = range(self._next_due(0, 0), self.plan.version + _RETRIES + self.rejected_in_row)
        calls = (
            call.version for call in self._heard.values() if call.line == fragment.lineage_hash
        )
        return max((version for version in calls if version in valid), default=0)

    def _is_share_due(self, share: Share) -> bool:
        if self._data.is_late(self._now_s) and self._fresh < share.target and self.workload.backlog:
            return self._is_due_without_data()
        is_idle = not (self.plan.shares or share.target) and self._first_worker in self.contacts
        silent_at_s = self._planned_s + _SILENT_MAX_S
        if is_idle and self._misses == 1 and not self._call() and self._now_s < silent_at_s:
            self._lost_until_s = silent_at_s  # we cannot know how long the first step takes
            return False
        if self._fresh >= share.target or not self.workload.backlog or self._keeps_joiner_waiting:
            return True
        # An early announcement cannot cut our work short, and the last round has no successor.
        needed = 1.0 if self.plan.version >= self.budget.steps else 0.5
        is_late = self._now_s - self._planned_s >= needed * self.plan.round_s
        return bool(self._fresh and self._call()) and (
            is_late or self._fresh >= needed * share.target
        )

    def _is_due_without_data(self) -> bool:
        """Submit what we have when others begin the round, or when it should have ended."""
        if self._call():
            return not self._data.has_withdrawn
        is_theirs_to_end = self.plan.version >= self.budget.steps and self._members()
        if not (self.lacks_data and self._fresh and self.contacts) or is_theirs_to_end:
            return False
        due_s = self._planned_s + self.plan.round_s
        if self._members() and self._now_s < due_s:
            self._lost_until_s = due_s
            return False
        return True

    @property
    def _keeps_joiner_waiting(self) -> bool:
        """A lone peer's round may be long, and ends early for a peer that has its state."""
        is_open = len(self.plan.shares) == 1 and self.plan.version < self.budget.steps
        has_waited = is_open and self._now_s >= self._planned_s + ALONE_S
        return bool(has_waited and self._fresh and self.gathering.peers)

    def _is_entry_due(self) -> bool:
        """Enter the members' round, or take the run over if they are gone or silent."""
        if self.standby_until:
            if self.run_step >= self.standby_until:  # no further call follows the last round
                self.progress.doubt(self._now_s)
            return False
        if self._call():
            return not self.lacks_data
        silent_at_s = self._planned_s + self._silent_s
        if self._members() and self._now_s < silent_at_s:
            self._lost_until_s = silent_at_s
            return False
        if not self._has_asked:
            self._has_asked = True
            self.progress.doubt(self._now_s)
        return self.progress.settled and not self._data.is_waiting

    def _begin(self, index: int) -> BeginRound:
        if not self._is_over:
            self._fragment.called_to = self._call() or self._next_due(index, self.step)
            self.step = min(self.budget.steps, self._fragment.called_to)
            self.joined_early += self.steps_to_average > 0
        peers = self.gathering.peers
        report = self.workload.submit(
            joining=not peers.issuperset(self._joining.keys() & self.contacts)
        )
        self._begun_s = self._now_s
        begun = super()._begin(index)
        self._began_alone = (
            begun.alone or not peers or self._misses - self.rejected_in_row >= _RETRIES
        )
        return replace(
            begun,
            weight=min(report.samples, self._spec.averaging.weight_max) or _EMPTY_WEIGHT,
            alone=self._began_alone,
            note=to_bytes(replace(report, confirmed=self._verifier.confirmed(self.plan))),
        )
