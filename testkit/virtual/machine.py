"""A simulated machine: it computes on the event loop, and then waits for the modelled time."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, TypeVar

import trio
from torch import Tensor

from murmura.protocols.collective.recipe import Cost
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import Correction, TrainedBatch

T = TypeVar("T")


class VirtualThread:
    """Takes the place of a `ComputeThread`."""

    def __init__(self) -> None:
        self.owed_s = 0.0
        self._lock = trio.StrictFIFOLock()

    async def run_own(self, function: Callable[..., Any], *args: Any) -> Any:
        async with self._lock:
            result = function(*args)
            owed_s = self.owed_s
            self.owed_s = 0.0
            await trio.sleep(owed_s)
        return result


async def run_inline(function: Callable[..., Any], *args: Any, **_: Any) -> Any:
    """Takes the place of `trio.to_thread.run_sync`, during which the virtual clock would jump."""
    await trio.lowlevel.checkpoint()
    return function(*args)


class TimedLearner(Learner):
    """Charges its work to a thread. A forward pass costs a third of a step."""

    thread: VirtualThread
    cost: Cost
    idles = False
    """It only pretends to train."""
    training_cpu_s = 0.0

    def _train(self, batch: Batch, rate: float, correction: Correction) -> TrainedBatch:
        started_s = time.process_time()
        trained = (
            TrainedBatch(0.0, finite=True)
            if self.idles
            else super()._train(batch, rate, correction)
        )
        self.training_cpu_s += time.process_time() - started_s
        self.thread.owed_s += self.cost.step_s(len(batch.x))
        return replace(trained, gradient_s=len(batch.x) * self.cost.sample_s)

    def try_gradient(self, batch: Batch, read: Callable[[Tensor], T]) -> tuple[T, float]:
        seconds = len(batch.x) * self.cost.sample_s
        self.thread.owed_s += seconds
        return super().try_gradient(batch, read)[0], seconds

    def training_score(self, vector: Tensor, batch: Batch) -> float:
        self.thread.owed_s += self.cost.step_s(len(batch.x)) / 3
        return super().training_score(vector, batch)
