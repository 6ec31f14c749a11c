"""The workload of a run with a recipe: the shell of `protocols.collective.adaptive`."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

import trio

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective import claims
from murmura.protocols.collective.events import (
    BeginRound,
    CollectiveEvent,
    MeanApplied,
    PrepareSamples,
    StateAdopted,
    TimedStep,
    TrainStep,
)
from murmura.protocols.collective.plan import Plan
from murmura.protocols.collective.planner import accepted_samples
from murmura.protocols.collective.reserve import SampledCollective
from murmura.protocols.collective.settings import budget_of
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.core import Trained
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.replica.rounds import Mean
from murmura.swarm.collective.workloads.base import Workload
from murmura.swarm.collective.workloads.prefetch import Prefetch
from murmura.swarm.collective.workloads.throughput import Throughput
from murmura.swarm.data.shards.feed import NEXT_SHARDS
from murmura.swarm.learner.model import TrainedBatch
from murmura.swarm.learner.sample import SECONDS_MAX as SAMPLE_SECONDS_MAX
from murmura.swarm.mode import Progress, RunContext

_STILL: Final = "the working members, which are offline or have stopped training"


class PlannedWorkload(Workload):
    """Trains the samples that each round's plan assigns, and measures the speeds for the next."""

    core: SampledCollective
    awaits_votes = drops_absent = True

    def __init__(self, context: RunContext, *arguments: Any) -> None:
        self._is_streamed = context.feed is not None
        super().__init__(context, *arguments)
        self._prefetch = context.feed and Prefetch(context.feed, self.core, self._run)
        self._throughput = Throughput(self.core.budget.batch, self._run.training.evaluate_every)
        self._plan = self.core.plan
        """The plan before the latest event."""
        self._group_evaluates = self._was_shared = False

    def _new_core(self, me: PeerID, options: Mapping[str, Any]) -> SampledCollective:
        run = self._run
        spec = self._replica.spec
        return SampledCollective(
            me,
            spec,
            budget_of(run),
            first_step=run.first_step,
            is_streamed=self._is_streamed,
            **options,
        )

    def annotate(self, progress: Progress) -> Progress:
        """Add the run's speed, the speedup and any standby to a progress report."""
        core = self.core
        recent = self._throughput.recent
        progress = replace(
            progress,
            steps_per_second=recent / core.budget.batch if recent else None,
            speedup=self._overall_speedup if core.finished else self._recent_speedup,
        )
        if core.lacks_data:
            return replace(progress, samples_per_second=None, waiting_for=NEXT_SHARDS)
        if core.stands_still and (core.in_reserve or core.is_outside):
            role = "standby" if core.in_reserve else progress.role
            return replace(progress, role=role, samples_per_second=None, waiting_for=_STILL)
        if core.in_reserve:
            return replace(
                progress,
                in_run=True,
                role="standby",
                samples_per_second=None,
                resting=True,
                waiting_for="a seat in the group (on standby: the run has more peers than `group_max`)",
            )
        if until := core.standby_until:
            what = "the final model" if until >= core.budget.steps else f"step {until:,}"
            return replace(
                progress,
                role="standby",
                step=min(core.run_step, core.budget.steps - 1),
                samples_per_second=None,
                resting=True,
                waiting_for=f"{what} (on standby: averaging with this machine costs more time than it saves)",
            )
        if core.is_outside and not progress.waiting_for:
            return replace(progress, resting=True, waiting_for="the next round, to start training")
        return progress

    def detail(self) -> dict[str, Any]:
        core = self.core
        plan = self.core.plan
        share = None if core.finished else core.share
        return {
            "run_samples": core.budget.samples,
            "run_samples_done": plan.done,
            "run_samples_per_second": self._throughput.recent,
            "alone_samples_per_second": self._throughput.alone(core.workload.cost),
            "local_batch": share.batch if share else None,
            "local_steps": -(-share.target // share.batch) if share else None,
            "round_seconds": round(plan.round_s, 3) if share else None,
            "standby_until_step": core.standby_until or None,
        }

    @property
    def _is_shared(self) -> bool:
        return len(self.core.plan.shares) > 1 or self.core.is_outside

    @property
    def _recent_speedup(self) -> float | None:
        rate = self._throughput.recent
        alone = self._throughput.alone(self.core.workload.cost)
        if not (rate and alone):
            return None
        return round(min(rate / alone, self._capacity), 2) if self._is_shared else 1.0

    @property
    def _overall_speedup(self) -> float | None:
        """Neither the last steps nor the members of the last round stand for the whole run."""
        rate = self._throughput.overall
        alone = self._throughput.alone_overall(self.core.workload.cost)
        if not (rate and alone):
            return None
        return round(rate / alone, 2) if self._was_shared else 1.0

    @property
    def _capacity(self) -> float:
        """The members' combined speed over ours. A speedup beyond it would be a measuring error."""
        own = self.core.share
        shares = self.core.plan.shares
        if own is None or not all(share.sample_s for share in shares) or len(shares) < 2:
            return math.inf
        return sum(own.sample_s / share.sample_s for share in shares)

    def observe(self, event: CollectiveEvent) -> None:
        core = self.core
        plan = self.core.plan
        before = self._plan
        self._plan = self.core.plan
        if isinstance(event, StateAdopted) and event.finite:
            self._throughput.jumped()
        if isinstance(event, MeanApplied):
            self._group_evaluates = self._evaluates_between(before, plan)
        if not isinstance(event, Trained):
            self._averager.expect(core.gathering)
            if self._prefetch:
                self._prefetch.follow()
        if isinstance(event, MeanApplied) or core.standby_until:
            done = core.run_step * core.budget.batch if core.standby_until else plan.done
            self._throughput.advanced(event.now_s, done, len(plan.shares))
            self._was_shared |= self._is_shared

    async def await_data(self, wanted: PrepareSamples) -> None:
        if self._prefetch:
            await self._prefetch.before(wanted)

    async def feasible(self, check: SpotCheck) -> SpotCheck:
        return await self._prefetch.narrowed(check) if self._prefetch else check

    def train(self, wanted: TrainStep) -> TrainedBatch:
        work = wanted.work
        learner = self._replica.learner
        assert work is not None
        trained = learner.train_samples(work.positions, progress=work.progress, scale=work.lr_scale)
        learner.trained = wanted.step + 1
        return replace(trained, samples=len(work.positions))

    def stepped(self, trained: TrainedBatch, seconds: float) -> TimedStep:
        samples = trained.samples or 0
        gradient_s = min(seconds, trained.gradient_s or seconds)
        self._replica.training_seconds += seconds
        self._throughput.stepped(samples, seconds, overhead_s := seconds - gradient_s)
        return TimedStep(trio.current_time(), trained.finite, samples, gradient_s, overhead_s)

    def claim_bound(self, wanted: BeginRound) -> Callable[[Member], claims.Claim]:
        return functools.partial(claims.by_plan, self.core.plan)

    def accepted_samples(self, mean: Mean) -> dict[PeerID, float]:
        return accepted_samples(self.core.plan, mean.weights)

    def _evaluates_between(self, before: Plan, plan: Plan) -> bool:
        """A group evaluates after the same round, so that its members do not wait for each other.

        It does so when it has grown, and at an interval that keeps the cost in proportion.
        """
        interval = self._run.training.evaluate_every * self.core.budget.batch * len(plan.shares)
        has_grown = 0 < len(before.shares) < len(plan.shares)
        return bool(interval) and (has_grown or plan.done // interval > before.done // interval)

    def is_evaluation_due(self) -> bool:
        due = self._group_evaluates if self._is_shared else super().is_evaluation_due()
        self._group_evaluates &= not due
        return due

    def evaluated(self, seconds: float) -> None:
        self._throughput.evaluated(seconds)
        self.core.allow_delay(seconds + SAMPLE_SECONDS_MAX)
