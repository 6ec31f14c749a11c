"""Statistics and health of the rounds under one key, for the status."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any


@dataclass(slots=True)
class Account:
    """Statistics of the rounds under one key.

    Args:
      unhealthy_after: the number of consecutive missed rounds that is unhealthy.
    """

    unhealthy_after: int
    rounds: int = 0
    misses_in_a_row: int = 0
    last_finished_s: float | None = None
    aborted: Counter[str] = field(default_factory=Counter)
    """Counts by reason. Reasons are local strings, so the size is bounded."""
    invitations_refused: int = 0
    """Invitations to groups that this peer did not ask to join."""

    def finished(self, now_s: float) -> None:
        """Record a round that produced a mean."""
        self.rounds += 1
        self.misses_in_a_row = 0
        self.last_finished_s = now_s

    def missed(self, now_s: float, reason: str) -> None:
        """Record an aborted round."""
        self.misses_in_a_row += 1
        self.aborted[reason] += 1

    @property
    def healthy(self) -> bool:
        return self.misses_in_a_row < self.unhealthy_after

    def shown(self, now_s: float) -> dict[str, Any]:
        """Return plain data for a status."""
        last_s = self.last_finished_s
        return {
            "rounds": self.rounds,
            "aborted": dict(self.aborted),
            "invitations_refused": self.invitations_refused,
            "misses_in_a_row": self.misses_in_a_row,
            "last_finished_s_ago": None if last_s is None else round(now_s - last_s, 1),
            "healthy": self.healthy,
        }
