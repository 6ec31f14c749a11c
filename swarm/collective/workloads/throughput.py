"""The throughput of an adaptive run, and of this machine alone. The caller supplies the time."""

from __future__ import annotations

import statistics
from collections import deque
from dataclasses import dataclass
from typing import Final

from murmura.protocols.collective.recipe import Cost

_RECENT: Final = 16
_STEPS_MIN: Final = 3


@dataclass(frozen=True, slots=True)
class _Mark:
    at_s: float
    done: int
    members: int


@dataclass(slots=True)
class _Mean:
    total: float = 0.0
    count: int = 0

    def add(self, total: float, count: int = 1) -> None:
        self.total += total
        self.count += count

    @property
    def value(self) -> float:
        return self.total / self.count if self.count else 0.0


class Throughput:
    """Rates are in samples per second, and None until they have been measured.

    Args:
      batch: the run's global batch.
      evaluate_every: the steps between the evaluations of a machine that trains alone; 0 for none.
    """

    def __init__(self, batch: int, evaluate_every: int = 0) -> None:
        self._batch = batch
        self._evaluate_every = evaluate_every
        self._marks: deque[_Mark] = deque(maxlen=_RECENT)
        self._full_steps_s: deque[float] = deque(maxlen=_RECENT)
        self._samples = 0
        self._seconds = 0.0
        self._sample_s = _Mean()
        self._overhead_s = _Mean()
        self._full_step_s = _Mean()
        self._evaluation_s = _Mean()
        self.recent: float | None = None
        """The run's rate over the last rounds with the same number of members."""

    def advanced(self, now_s: float, done: int, members: int) -> None:
        """The run has trained `done` samples, and continues with this many members."""
        if self._marks:
            first, last = self._marks[0], self._marks[-1]
            if done <= last.done or now_s <= last.at_s:
                return
            self._samples += done - last.done
            self._seconds += now_s - last.at_s
            self.recent = (done - first.done) / (now_s - first.at_s)
            if members != last.members:
                self._marks.clear()
        self._marks.append(_Mark(now_s, done, members))

    def jumped(self) -> None:
        """A state was fetched, whose work took an unknown time."""
        self._marks.clear()

    def stepped(self, samples: int, seconds: float, overhead_s: float = 0.0) -> None:
        """This machine took a step, of which `overhead_s` did not depend on the batch size."""
        if samples == self._batch:
            self._full_steps_s.append(seconds)
        if not self._marks:  # `overall` does not cover this time, which includes the warm-up
            return
        self._sample_s.add(seconds - overhead_s, samples)
        self._overhead_s.add(overhead_s)
        if samples == self._batch:
            self._full_step_s.add(seconds)

    def evaluated(self, seconds: float) -> None:
        self._evaluation_s.add(seconds)

    @property
    def overall(self) -> float | None:
        """The run's rate since this node joined it."""
        return self._samples / self._seconds if self._seconds else None

    def alone(self, cost: Cost) -> float | None:
        """Return this machine's recent rate: the faster of the extrapolated and the measured one.

        Both can be too low, because small batches are inefficient and full ones may be from a busy
        time.
        """
        step_s = cost.step_s(self._batch)
        if len(self._full_steps_s) >= _STEPS_MIN:
            step_s = min(step_s, statistics.median(self._full_steps_s))
        return self._rate(step_s)

    def alone_overall(self, cost: Cost) -> float | None:
        """Return this machine's rate over the same time as `overall`, or else its recent rate."""
        step_s = Cost(self._sample_s.value, self._overhead_s.value).step_s(self._batch)
        if self._full_step_s.count >= _STEPS_MIN:
            step_s = min(step_s, self._full_step_s.value)
        return self._rate(step_s) or self.alone(cost)

    def _rate(self, step_s: float) -> float | None:
        """The run's rate includes its evaluations, so that of one machine must too."""
        every = self._evaluate_every
        evaluation_s = self._evaluation_s.value / every if every else 0.0
        return self._batch / (step_s + evaluation_s) if step_s else None
