"""The time that one well-tuned machine needs to reach a loss."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from benchmarks.scaling.runs import single
from benchmarks.scaling.trials import Trials
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.run import RunSpec

BY_SAMPLES: Final = Cost(sample_s=1e-3)
"""A machine whose time is proportional to the tokens that it trains."""
_RATE_FACTOR: Final = 1.5
_LENGTHS: Final = (1 / 64, 4.0)

A = TypeVar("A")
T = TypeVar("T")


def in_threads(function: Callable[[A], T], items: Iterable[A]) -> list[T]:
    with ThreadPoolExecutor(16) as threads:
        return list(threads.map(function, items))


def length_to_reach(loss: float, loss_at: Callable[[float], float], start: float = 0.5) -> float:
    """Interpolate in log time between two complete runs, a factor of 2 apart, that bracket the loss."""
    near = start
    factor = 2.0 if loss_at(near) > loss else 0.5
    while (loss_at(near * factor) > loss) == (loss_at(near) > loss):
        near *= factor
        if not _LENGTHS[0] < near < _LENGTHS[1]:
            raise ValueError(f"no two runs of one machine bracket the loss {loss:.4f}")
    return float(
        near * factor ** ((loss_at(near) - loss) / (loss_at(near) - loss_at(near * factor)))
    )


class Baseline:
    """Single-machine variants of a run. `rates` has the best learning rate of each batch size."""

    def __init__(self, trials: Trials, run: RunSpec, rates: Mapping[int, float]) -> None:
        self.rates = dict(rates)
        self.run = run
        self._trials = trials

    def sweep(self) -> None:
        """Move each rate until both of its neighbours are worse, at half the run's length."""
        self.rates = dict(zip(self.rates, in_threads(self._best_rate, self.rates), strict=True))

    def time_to_reach(
        self, loss: float, step_s: Callable[[int], float] = BY_SAMPLES.step_s
    ) -> float:
        """Return the time at the batch size that is fastest with these step times."""
        samples = self.run.training.steps * self.run.training.batch

        def seconds(batch: int) -> float:
            length = length_to_reach(loss, lambda at: self.loss(batch, self.rates[batch], at))
            return length * samples / batch * step_s(batch)

        return min(in_threads(seconds, self.rates))

    def loss(self, batch: int, lr: float, length: float) -> float:
        run = single(self.run, batch=batch, lr=float(f"{lr:.2g}"), length=length)
        return self._trials.train(run, (BY_SAMPLES,)).loss

    def _best_rate(self, batch: int) -> float:
        rate = start = self.rates[batch]
        for factor in (_RATE_FACTOR, 1 / _RATE_FACTOR):
            while self.loss(batch, rate * factor, 0.5) < self.loss(batch, rate, 0.5):
                rate *= factor
            if rate != start:
                break
        return float(f"{rate:.2g}")
