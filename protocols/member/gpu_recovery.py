"""When a node restarts its process in order to use its GPU again."""

from __future__ import annotations

from typing import Final

_INTERVAL_FIRST_S: Final = 60.0
_INTERVAL_MAX_S: Final = 1800.0
_STEADY_S: Final = 3600.0
_GROWTH_MIN: Final = 1.05
"""A desktop's own use of the memory varies by less."""


def restarts_in_a_row(earlier: int, uptime_s: float) -> int:
    """Count a further restart. A process that has lasted an hour clears the earlier ones."""
    return 1 if uptime_s >= _STEADY_S else earlier + 1


def restart_wait_s(earlier: int, uptime_s: float) -> float:
    """Return the time until a restart is allowed. A GPU that keeps failing disturbs the run ever less."""
    interval_s = min(_INTERVAL_MAX_S, _INTERVAL_FIRST_S * 2.0 ** min(earlier - 1, 16))
    return max(0.0, interval_s - uptime_s) if earlier else 0.0


def has_memory_returned(*, failed_bytes: int, usable_bytes: int) -> bool:
    """Tell whether other programs have freed memory. A model that is too large would fail again."""
    return usable_bytes > _GROWTH_MIN * failed_bytes
