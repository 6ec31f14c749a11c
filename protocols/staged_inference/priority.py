"""How long a stage may hold back training for answers that a person is waiting for.

Overtaking the queue is not enough: each token would still wait for a running microbatch at every
stage. So a stage stays reserved between tokens. That time counts even if no microbatch is waiting,
or else the stages would use up their budgets in turn, and one of them would always block training.
"""

from __future__ import annotations

import math
from typing import Final

BURST_S: Final = 30.0
"""The longest reservation: about a hundred tokens on home links."""
LINGER_S: Final = 10.0
"""A stage waits this long for an answer's next token."""


class Priority:
    """A token bucket: in any interval, reserved time exceeds the rest by at most `BURST_S`."""

    def __init__(self) -> None:
        self._spent_s = 0.0
        """The budget in use when the last reservation ends."""
        self._end_s = -math.inf

    def reserve(self, now_s: float, until_s: float) -> float:
        """Replace the reservation, and return how many seconds of it are granted."""
        if self._spent_s == BURST_S and self._end_s <= now_s < self._end_s + BURST_S:
            return 0.0  # short turns would be spent waiting for running microbatches
        # Unused time is refunded, and time since the end refills the budget.
        spent_s = max(0.0, self._spent_s - abs(now_s - self._end_s))
        self._spent_s = min(BURST_S, spent_s + max(0.0, until_s - now_s))
        granted_s = self._spent_s - spent_s
        self._end_s = now_s + granted_s
        return granted_s
