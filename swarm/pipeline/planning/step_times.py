"""The measured duration of a pipeline's steps."""

from __future__ import annotations

import statistics
from collections import deque
from typing import Final

from murmura.protocols.run import RunSpec
from murmura.swarm.training.answers.final import whole_run_seconds

_NEWEST_WEIGHT: Final = 0.2
_TYPICAL_OF: Final = 15


class StepTimes:
    """The caller supplies the time."""

    def __init__(self, run: RunSpec) -> None:
        self._run = run
        self._committed_s: float | None = None
        self._recent_s: float | None = None
        """A moving average."""
        self._lately_s: deque[float] = deque(maxlen=_TYPICAL_OF)
        self._steps = 0
        self._total_s = 0.0

    def committed(self, now_s: float) -> None:
        if self._committed_s is not None:
            seconds = now_s - self._committed_s
            self._lately_s.append(seconds)
            self._steps += 1
            self._total_s += seconds
            before = seconds if self._recent_s is None else self._recent_s
            self._recent_s = before + _NEWEST_WEIGHT * (seconds - before)
        self._committed_s = now_s

    @property
    def samples_per_second(self) -> float | None:
        """None before the second step."""
        return self._run.training.batch / self._recent_s if self._recent_s else None

    @property
    def typical_s(self) -> float:
        """The median of the recent steps, which an outage does not distort; 0 before the second."""
        return statistics.median_low(self._lately_s or (0.0,))

    @property
    def whole_run_s(self) -> float:
        return whole_run_seconds(self._run, self._total_s, self._steps)
