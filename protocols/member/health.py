"""The single definition of "healthy": whether a run makes progress, as one node sees it.

A node is healthy if the run is complete, it is leaving, it is in its first minute of training, the run
is idle for a valid reason (waiting for its initial peers), or a step happened within a minute or ten
step times. Locally trained samples count as a step, because the shared step may stall during a long
round. A long step counts for as long as its layers advance.
Anything else is unhealthy, with a reason. This is for users and scripts. A watchdog checks only that
the process is responsive, because a minority that waits for its majority must not be killed.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from dataclasses import dataclass
from typing import Final

STALLED: Final = "the compute thread has made no progress"
"""Begins the problem of a node that should be restarted."""
GRACE_S: Final = 60.0
"""The grace period after training starts, and after each step."""
LOADING_S: Final = 600.0
"""The grace period of a node that is still reading its data or loading its model."""
LATE_FACTOR: Final = 10.0
_STEPS_KEPT: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The inputs, sampled about once a second."""

    step: int | None
    samples_trained: int | None = None
    complete: bool = False
    leaving: bool = False
    resting: bool = False
    computing: bool = False
    """A long step or evaluation is making progress."""
    loading: bool = False
    waiting_for: str | None = None


class Health:
    """One node's view of its run's progress."""

    def __init__(self) -> None:
        self._since_s: float | None = None
        """The time of the last step, or of the first observation of training; None before that."""
        self._step: int | None = None
        self._seconds: deque[float] = deque(maxlen=_STEPS_KEPT)
        """Recent step durations."""
        self._computed_s = -math.inf
        self._facts = Facts(step=None)

    def observe(self, now_s: float, facts: Facts) -> None:
        """Record the current state."""
        if self._since_s is None:
            self._since_s = now_s
        elif facts.step is not None and facts.step != self._step:
            passed = facts.step - self._step if self._step is not None else 0
            if passed > 0:
                self._seconds.extend([(now_s - self._since_s) / passed] * min(passed, _STEPS_KEPT))
            self._since_s = now_s
        elif facts.resting or facts.complete:
            self._since_s = now_s
        self._step = facts.step if facts.step is not None else self._step
        has_trained = (facts.samples_trained or 0) > (self._facts.samples_trained or 0)
        self._facts = facts
        is_loading = facts.loading and now_s - self._since_s < LOADING_S
        if facts.computing or has_trained or is_loading:
            self._computed_s = now_s

    def problem(self, now_s: float) -> str | None:
        """Return why the node is unhealthy, or None."""
        facts = self._facts
        if self._since_s is None or facts.complete or facts.leaving or facts.resting:
            return None
        waited_s = now_s - self._since_s
        if min(waited_s, now_s - self._computed_s) <= self.patience_s:
            return None
        what = "no step" if self._step else "no first step"
        why = f": waiting for {facts.waiting_for}" if facts.waiting_for else ""
        return f"{what} for {waited_s:.0f} s{why}"

    @property
    def patience_s(self) -> float:
        """How long the next step may take."""
        usual_s = statistics.median(self._seconds) if self._seconds else 0.0
        return max(GRACE_S, LATE_FACTOR * usual_s)
