"""This machine's wall clock: how far it is from the peers', and whether somebody has set it.

Records say by the wall clock when they were signed and when they expire, and peers refuse those of more than 3 s in the
future. Durations never go by it.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.records import SKEW_S_MAX

SKEW_MAX_S: Final = SKEW_S_MAX
"""From here on peers refuse our records, or we refuse theirs. Less does no harm, and is nobody's trouble."""
PEERS_MAX: Final = 32
"""A median of so many does not move by more answers."""
SET_S: Final = SKEW_MAX_S / 2
"""A wall clock that has moved this far against the steady one was set. More than a leap second, less than does harm."""


def unix_s() -> float:
    """The wall clock: for what is shown to people and sent to peers, never for durations."""
    return time.time()  # noqa: TID251 - the one place


def slept_s() -> float:
    """How long this machine has slept since it was switched on; only differences mean anything."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)


class WallClock:
    """The wall clock beside the steady one, which nobody sets."""

    def __init__(self, unix_s: Callable[[], float], steady_s: Callable[[], float]) -> None:
        """
        Args:
          unix_s: the wall clock.
          steady_s: the event loop's. It stands still while the machine sleeps; afterwards the wall clock counts as set.
        """
        self.unix_s = unix_s
        self._steady_s = steady_s
        self._first_s = self._told_s = self._ahead_s

    @property
    def _ahead_s(self) -> float:
        return self.unix_s() - self._steady_s()

    @property
    def set_by_s(self) -> float:
        """By how much the wall clock was set since this object was made; thousandths when it was not."""
        return self._ahead_s - self._first_s

    def look(self) -> float | None:
        """Return by how much the wall clock was set since this was last told; None when that is less than SET_S."""
        ahead_s = self._ahead_s
        change_s = ahead_s - self._told_s
        if abs(change_s) < SET_S:
            return None
        self._told_s = ahead_s
        return change_s


@dataclass(frozen=True, slots=True)
class _Offset:
    """Their clock less ours is between these two: the answer was written at some moment of the round trip."""

    low_s: float
    high_s: float


@dataclass(slots=True)
class ClockSkew:
    """The median over peers of (their clock - ours), so that one wrong or lying peer does not decide it."""

    _offsets: dict[PeerID, _Offset] = field(default_factory=dict)

    def observe(
        self, peer: PeerID, *, sent_unix_s: float, answered_unix_s: float, their_unix_s: float
    ) -> None:
        """Take one peer's clock, read between our two readings."""
        self._offsets.pop(peer, None)
        self._offsets[peer] = _Offset(their_unix_s - answered_unix_s, their_unix_s - sent_unix_s)
        if len(self._offsets) > PEERS_MAX:
            del self._offsets[next(iter(self._offsets))]

    def forget(self) -> None:
        """Our clock was set: what was measured by the old one says nothing of this one."""
        self._offsets.clear()

    @property
    def seconds(self) -> float | None:
        """Positive when our clock is behind; None before any peer has answered. Half the round trip is the error made."""
        if not self._offsets:
            return None
        return statistics.median((item.low_s + item.high_s) / 2 for item in self._offsets.values())

    @property
    def problem(self) -> str | None:
        """What to tell the person, or None. Only what no round trip can explain is said to be our clock's fault."""
        seconds = self.seconds
        if seconds is None:
            return None
        behind_s = statistics.median(item.low_s for item in self._offsets.values())
        ahead_s = -statistics.median(item.high_s for item in self._offsets.values())
        if max(behind_s, ahead_s) <= SKEW_MAX_S:
            return None
        side = "behind" if seconds > 0 else "ahead of"
        return f"this machine's clock is {abs(seconds):.1f} s {side} its peers' (is NTP running?)"
