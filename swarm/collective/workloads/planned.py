"""The workload of a run with a recipe: the shell of `protocols.collective.adaptive`."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import trio

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective import claims
from murmura.protocols.collective.adaptive.planning import AdaptivePlanning, adaptive_collective
from murmura.protocols.collective.adaptive.reserve import FORCED_S
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import (
    BeginRound,
    CollectiveEvent,
    MeanApplied,
    PrepareSamples,
    StateAdopted,
    TimedStep,
    TrainStep,
)
from murmura.protocols.collective.length import length_advice
from murmura.protocols.collective.plan import Plan, member_name
from murmura.protocols.collective.planner import accepted_samples
from murmura.protocols.collective.settings import budget_of
from murmura.protocols.collective.speed_tests import SpeedTest
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.collective.state import PeerOptions
from murmura.protocols.core import Trained
from murmura.protocols.ids import PeerID
from murmura.protocols.status.collective import WorkloadStatus
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.replica.rounds import Mean
from murmura.swarm.collective.workloads.base import Workload
from murmura.swarm.collective.workloads.prefetch import Prefetch
from murmura.swarm.collective.workloads.throughput import Throughput
from murmura.swarm.inputs.data.shards.feed import NEXT_SHARDS
from murmura.swarm.mode import NotReadyError, Progress, RunContext
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.training.learner.sample import SECONDS_MAX as SAMPLE_SECONDS_MAX

_STILL: Final = "the working members, which are offline or have stopped training"
_FORCE_HINT: Final = "if they are gone for good, use `murmura resume --force`"
_POLL_S: Final = 1.0


class PlannedWorkload(Workload):
    """Trains the samples that each round's plan assigns, and measures the speeds for the next."""

    core: Collective[AdaptivePlanning]
    awaits_votes = drops_absent = True

    def __init__(
        self, context: RunContext, replica: Replica, averager: Averager, options: PeerOptions
    ) -> None:
        run = context.run
        self._budget = budget_of(run)
        core = adaptive_collective(
            context.me,
            replica.spec,
            self._budget,
            options,
            first_step=run.first_step,
            is_streamed=run.data.is_streamed,
        )
        super().__init__(run, replica, core)
        self._averager = averager
        self._assignment = core.planning.assignment
        self._roster = core.planning.roster
        self._admission = core.planning.admission
        self._prefetch = Prefetch(context.source, core, run) if run.data.is_streamed else None
        self._throughput = Throughput(self._budget.batch, self._run.training.evaluate_every)
        self._plan = self._assignment.plan
        """The plan before the latest event."""
        self._advice = tuple(length_advice(run, self._plan))
        self._group_evaluates = self._was_shared = False

    def annotate(self, progress: Progress) -> Progress:
        """Add the run's speed, the speedup and any standby to a progress report."""
        recent = self._throughput.recent
        progress = replace(
            progress,
            steps_per_second=recent / self._budget.batch if recent else None,
            speedup=self._overall_speedup if self.core.finished else self._recent_speedup,
            warnings=(*progress.warnings, *self._advice),
            only_follows=progress.only_follows or self._is_bystander,
        )
        if self._assignment.lacks_data:
            return replace(progress, samples_per_second=None, waiting_for=NEXT_SHARDS)
        if self._is_stranded:
            has_model = self.core.planning.membership.may_start
            waiting_for = f"{_STILL}; {_FORCE_HINT}" if has_model else _STILL
            return replace(
                progress, role="standby", samples_per_second=None, waiting_for=waiting_for
            )
        if self._roster.stands_still and self._assignment.is_outside:
            return replace(progress, samples_per_second=None, waiting_for=_STILL)
        if self._roster.in_reserve:
            return replace(
                progress,
                in_run=True,
                role="standby",
                samples_per_second=None,
                resting=True,
                waiting_for="a seat in the group (a spare: the run has more peers than `group_max`)",
            )
        if self._roster.is_spare:
            return replace(
                progress,
                in_run=True,
                role="standby",
                step=min(self.core.state.progress.step, self._budget.steps - 1),
                samples_per_second=None,
                resting=True,
                waiting_for="the final model (a spare: the run would not end sooner with this machine)",
            )
        if until := self._roster.standby_until:
            what = "the final model" if until >= self._budget.steps else f"step {until:,}"
            return replace(
                progress,
                role="standby",
                step=min(self._roster.run_step, self._budget.steps - 1),
                samples_per_second=None,
                resting=True,
                waiting_for=f"{what} (a spare: averaging with this machine costs more time than it saves)",
            )
        if self._assignment.is_outside and not progress.waiting_for:
            return replace(progress, resting=True, waiting_for="the next round, to start training")
        return progress

    @property
    def _is_bystander(self) -> bool:
        roster = self._roster
        return roster.is_spare or roster.in_reserve or self._assignment.is_outside

    def role_of(self, peer: PeerID) -> str:
        plan = self._assignment.plan
        name = member_name(peer)
        if not plan.shares or plan.share_of(name):
            return "trains"
        is_spare = peer in self._admission.spares or any(it.name == name for it in plan.standby)
        return "joining" if peer in self._roster.joining and not is_spare else "spare"

    @property
    def _is_stranded(self) -> bool:
        return self._roster.in_reserve and self._roster.stands_still

    def stop_waiting(self) -> str:
        membership = self.core.planning.membership
        if not self._is_stranded:
            return super().stop_waiting()
        if not membership.may_start:
            raise NotReadyError(
                "this node has no model; use a member whose status names the command"
            )
        membership.stop_waiting(trio.current_time())
        return (
            "the reserve continues from its newest model, without the missing members' later steps"
        )

    async def recovered(self) -> None:
        with trio.move_on_after(FORCED_S):
            while self._roster.in_reserve:  # noqa: ASYNC110 - polls
                await trio.sleep(_POLL_S)
        if self._is_stranded:
            raise NotReadyError("this node could not take the run over")

    def detail(self) -> WorkloadStatus:
        plan = self._assignment.plan
        share = None if self.core.finished else self._assignment.share
        return {
            "run_samples": self._budget.samples,
            "run_samples_done": plan.done,
            "run_samples_per_second": self._throughput.recent,
            "alone_samples_per_second": self._throughput.alone(self._assignment.work.cost),
            "local_batch": share.batch if share else None,
            "local_steps": -(-share.target // share.batch) if share else None,
            "round_seconds": round(plan.round_s, 3) if share else None,
            "standby_until_step": self._roster.standby_until or None,
        }

    @property
    def _is_shared(self) -> bool:
        return len(self._assignment.plan.shares) > 1 or self._assignment.is_outside

    @property
    def _recent_speedup(self) -> float | None:
        rate = self._throughput.recent
        alone = self._throughput.alone(self._assignment.work.cost)
        if not (rate and alone):
            return None
        return round(min(rate / alone, self._capacity), 2) if self._is_shared else 1.0

    @property
    def _overall_speedup(self) -> float | None:
        """Neither the last steps nor the members of the last round stand for the whole run."""
        rate = self._throughput.overall
        alone = self._throughput.alone_overall(self._assignment.work.cost)
        if not (rate and alone):
            return None
        return round(rate / alone, 2) if self._was_shared else 1.0

    @property
    def _capacity(self) -> float:
        """The members' combined speed over ours. A speedup beyond it would be a measuring error."""
        own = self._assignment.share
        shares = self._assignment.plan.shares
        if own is None or not all(share.sample_s for share in shares) or len(shares) < 2:
            return math.inf
        return sum(own.sample_s / share.sample_s for share in shares)

    def observe(self, event: CollectiveEvent) -> None:
        plan = self._assignment.plan
        before = self._plan
        self._plan = plan
        if plan is not before:
            self._advice = tuple(length_advice(self._run, plan))
        if isinstance(event, StateAdopted) and event.finite:
            self._throughput.jumped()
        if isinstance(event, MeanApplied):
            self._group_evaluates = self._evaluates_between(before, plan)
        if not isinstance(event, Trained):
            self._averager.expect(self.core.planning.gathering)
            if self._prefetch:
                self._prefetch.follow()
        is_on_standby = bool(self._roster.standby_until)
        if isinstance(event, MeanApplied) or is_on_standby:
            done = self._roster.run_step * self._budget.batch if is_on_standby else plan.done
            self._throughput.advanced(event.now_s, done, len(plan.shares))
            self._was_shared |= self._is_shared

    @property
    def speed_test(self) -> SpeedTest | None:
        return self.core.planning.seating.test

    @property
    def wants_seat(self) -> bool:
        state = self.core.state
        is_unable = self._assignment.lacks_data or state.divergence.halted or state.is_leaving
        return self._roster.in_reserve and state.options.has_data and not is_unable

    async def await_data(self, wanted: PrepareSamples) -> None:
        if self._prefetch:
            await self._prefetch.before(wanted)

    async def feasible(self, check: SpotCheck) -> SpotCheck:
        return await self._prefetch.narrowed(check) if self._prefetch else check

    def train(self, wanted: TrainStep) -> TrainedBatch:
        work = wanted.work
        learner = self._replica.learner
        assert work is not None
        trained = learner.train_samples(
            work.positions,
            progress=work.progress,
            scale=work.lr_scale,
            correction=self._replica.correction,
        )
        learner.trained = wanted.step + 1
        return replace(trained, samples=len(work.positions))

    def stepped(self, trained: TrainedBatch, seconds: float) -> TimedStep:
        samples = trained.samples or 0
        gradient_s = min(seconds, trained.gradient_s or seconds)
        self._replica.training_seconds += seconds
        self._throughput.stepped(samples, seconds, overhead_s := seconds - gradient_s)
        return TimedStep(trio.current_time(), trained.finite, samples, gradient_s, overhead_s)

    def claim_bound(self, wanted: BeginRound) -> Callable[[Member], claims.Claim]:
        return functools.partial(claims.by_plan, self._assignment.plan)

    def accepted_samples(self, mean: Mean) -> dict[PeerID, float]:
        return accepted_samples(self._assignment.plan, mean.weights)

    def _evaluates_between(self, before: Plan, plan: Plan) -> bool:
        """A group evaluates after the same round, so that its members do not wait for each other.

        It does so at an interval that keeps the cost in proportion, and when it has grown, unless
        the members are still gathering at the start of the run.
        """
        per_member = self._run.training.evaluate_every * self._budget.batch
        interval = per_member * len(plan.shares)
        has_grown = 0 < len(before.shares) < len(plan.shares) and plan.done >= per_member
        return bool(interval) and (has_grown or plan.done // interval > before.done // interval)

    def is_evaluation_due(self) -> bool:
        due = self._group_evaluates if self._is_shared else super().is_evaluation_due()
        self._group_evaluates &= not due
        return due

    def evaluated(self, seconds: float) -> None:
        self._throughput.evaluated(seconds)
        self._assignment.grace_s = seconds + SAMPLE_SECONDS_MAX
