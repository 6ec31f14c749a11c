"""Decides when a member stops waiting for the missing ones, if the owner has set `deadlines.failover_s`."""

from __future__ import annotations

import math
from typing import Final

_GAP_S: Final = 15.0
"""A shorter break in the wait does not restart it, since survivors keep trying to elect a leader."""


class FailoverTimer:
    """Args:
    limit_s: 0 never ends the wait.
    """

    def __init__(self, limit_s: float) -> None:
        self.remaining_s: float | None = None
        """None unless the timer is running."""
        self._limit_s = limit_s
        self._since_s = self._looked_s = -math.inf

    @property
    def is_due(self) -> bool:
        return self.remaining_s == 0

    def look(self, now_s: float, *, is_waiting: bool) -> None:
        """Call it about once a second. Time in which this machine was asleep does not count."""
        if not (is_waiting and self._limit_s):
            self.remaining_s = None
            return
        if now_s > self._looked_s + _GAP_S:
            self._since_s = now_s
        self._looked_s = now_s
        self.remaining_s = max(0.0, self._since_s + self._limit_s - now_s)

    def reset(self) -> None:
        self.remaining_s = None
        self._looked_s = -math.inf
