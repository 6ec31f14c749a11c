"""A timeout for transfers of any size."""

from __future__ import annotations

import trio


class ProgressDeadline:
    """Cancels `scope` once a transfer has fallen `grace_s` behind a minimum rate.

    A fast start earns no credit, so a stall is noticed equally soon at any point.

    Args:
      rate_min: per second, in the unit of `moved`. With infinity, the deadline is fixed.
    """

    def __init__(self, grace_s: float, rate_min: float) -> None:
        self._grace_s = grace_s
        self.rate_min = rate_min
        self.scope = trio.CancelScope(deadline=trio.current_time() + grace_s)

    def moved(self, amount: int) -> None:
        """Allow time for one bounded piece. Repeated pieces must not be counted."""
        deadline = min(self.scope.deadline, trio.current_time() + self._grace_s)
        self.scope.deadline = deadline + amount / self.rate_min

    def renew(self) -> None:
        """Allow `grace_s` from now, after progress other than bytes."""
        self.scope.deadline = max(self.scope.deadline, trio.current_time() + self._grace_s)
