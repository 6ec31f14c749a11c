"""Workloads in which every peer trains all steps of the run."""

from __future__ import annotations

import functools
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective import claims
from murmura.protocols.collective.events import BeginRound, TrainStep
from murmura.protocols.collective.fixed import fixed_collective
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.plan import WorkReport, report_of, to_bytes
from murmura.protocols.collective.state import PeerOptions
from murmura.protocols.ids import PeerID
from murmura.protocols.run.quota import Quota
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.replica.rounds import Mean
from murmura.swarm.collective.workloads.base import Workload
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.training.learner.model import TrainedBatch

_STEPS_REMEMBERED: Final = 4096


class FixedWorkload(Workload):
    """Each step is a batch of `training.batch` samples."""

    def __init__(
        self, context: RunContext, replica: Replica, averager: Averager, options: PeerOptions
    ) -> None:
        run = context.run
        schedule = Schedule(len(replica.fragments), replica.spec.local_steps, run.training.steps)
        super().__init__(
            run, replica, fixed_collective(context.me, replica.spec, schedule, options)
        )

    def train(self, wanted: TrainStep) -> TrainedBatch:
        started_s = time.perf_counter()
        trained = self._replica.train(wanted.step)
        self._replica.training_seconds += time.perf_counter() - started_s
        return trained

    def claim_bound(self, wanted: BeginRound) -> Callable[[Member], claims.Claim]:
        return functools.partial(claims.by_steps, self._steps_in(wanted))

    def accepted_samples(self, mean: Mean) -> dict[PeerID, float]:
        return {peer: steps * self._run.training.batch for peer, steps in mean.weights.items()}

    def _steps_in(self, wanted: BeginRound) -> int:
        since = max(self.core.state.fragments[wanted.fragment].version, self._run.first_step)
        return max(self._replica.spec.local_steps, wanted.version - since)


class QuotaWorkload(FixedWorkload):
    """For a member's own data. Batch sizes differ, so each update reports its samples."""

    def __init__(
        self,
        quota: Quota,
        context: RunContext,
        replica: Replica,
        averager: Averager,
        options: PeerOptions,
    ) -> None:
        super().__init__(context, replica, averager, options)
        self._quota = quota
        self._steps: deque[int] = deque(maxlen=_STEPS_REMEMBERED)
        """Those trained last. A straggler skips some, and their batches differ in size."""

    def train(self, wanted: TrainStep) -> TrainedBatch:
        trained = super().train(wanted)
        if trained.finite and not trained.cancelled:
            self._steps.append(wanted.step)
        return trained

    def described(self, wanted: BeginRound) -> BeginRound:
        steps = self.core.state.fragments[wanted.fragment].submitted
        report = WorkReport(samples=self._samples_in_last(steps))
        return replace(wanted, weight=wanted.weight * self._quota.weight, note=to_bytes(report))

    def _samples_in_last(self, count: int) -> int:
        """Steps from before a restart are assumed to have been consecutive."""
        known = list(self._steps)[max(0, len(self._steps) - count) :]
        first = known[0] if known else self.core.state.step
        earlier = count - len(known)
        samples = sum(len(self._quota.positions(step)) for step in known)
        return samples + len(self._quota.positions(first - earlier, earlier))

    def claim_bound(self, wanted: BeginRound) -> Callable[[Member], claims.Claim]:
        return functools.partial(claims.by_quota, self._steps_in(wanted), self._run.training.batch)

    def accepted_samples(self, mean: Mean) -> dict[PeerID, float]:
        """The ledger caps what members report."""
        notes = zip(mean.weights, mean.notes, strict=True)
        return {peer: report_of(note).samples for peer, note in notes}
