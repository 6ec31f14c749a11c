"""The shell of `protocols.collective.adaptive`: times steps, and tells the averager whom to expect."""

from __future__ import annotations

import time
from collections import deque
from typing import Any, Final

import trio

from murmura.protocols.collective.adaptive import AdaptiveCollective
from murmura.protocols.collective.events import CollectiveEvent, StateAdopted, TimedStep, TrainStep
from murmura.protocols.collective.settings import budget_of
from murmura.protocols.core import Trained
from murmura.swarm.collective.info import OUTER
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.learner.learner import TrainedBatch
from murmura.swarm.learner.task import Evaluation

_RECENT_ROUNDS: Final = 16


class AdaptivePeer(CollectivePeer):
    core: AdaptiveCollective

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.samples_trained = 0
        self._unevaluated = 0
        """Samples trained since the last evaluation."""
        self._done: deque[tuple[float, int]] = deque(maxlen=_RECENT_ROUNDS)
        """When the run had finished how many samples."""

    def _new_core(self, **options: Any) -> AdaptiveCollective:
        run, spec = self._context.run, self._holder.spec
        return AdaptiveCollective(
            self._context.me, spec, budget_of(run), first_step=run.first_step, **options
        )

    @property
    def run_samples_per_second(self) -> float | None:
        """The whole run's throughput over the recent rounds."""
        if len(self._done) < 2:
            return None
        (first_s, first), (last_s, last) = self._done[0], self._done[-1]
        return (last - first) / (last_s - first_s) if last > first and last_s > first_s else None

    @property
    def alone_samples_per_second(self) -> float | None:
        """What this machine would train by itself, estimated from its measured steps."""
        batch = self.core.budget.batch
        step_s = self.core.workload.cost.step_s(batch)
        return batch / step_s if step_s else None

    def _dispatch(self, event: CollectiveEvent) -> None:
        if isinstance(event, StateAdopted) and event.finite:
            self._averager.core.rewind(f"{OUTER}/0")
            self._done.clear()
        super()._dispatch(event)
        if not isinstance(event, Trained):
            self._averager.expect(self.core.gathering)
        done = self.core.plan.done
        if self.core.plan.shares and (not self._done or self._done[-1][1] != done):
            self._done.append((event.now_s, done))

    async def _train(self, wanted: TrainStep) -> None:
        work, holder = wanted.work, self._holder
        assert work is not None
        started_s = time.perf_counter()
        trained: TrainedBatch = await self._run_batch(lambda: holder.train_work(wanted.step, work))
        step_s, samples = time.perf_counter() - started_s, len(work.positions)
        holder.training_seconds += step_s
        self.samples_trained += samples
        self._hooks.trained(trained)
        if trained.finite:
            await self._hooks.stepped()
        if evaluation := await self._evaluate_if_due(samples):
            self._hooks.evaluated(evaluation)
        gradient_s = min(step_s, trained.gradient_s or step_s)
        self._driver.feed(
            TimedStep(trio.current_time(), trained.finite, samples, gradient_s, step_s - gradient_s)
        )

    async def _evaluate_if_due(self, samples: int) -> Evaluation | None:
        """Count our own samples, so that evaluation takes the same share of the time in any group."""
        self._unevaluated += samples
        if not 0 < self._evaluate_every * self.core.budget.batch <= self._unevaluated:
            return None
        self._unevaluated = 0
        return await self._compute.run_own(self._holder.evaluate, self._retain)
