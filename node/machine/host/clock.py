"""The local wall clock: its skew relative to peers, and detection of jumps.

Records carry wall clock signing and expiry times, and peers reject records dated more than 3 s in
the future. Durations never use the wall clock.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.network.records import SKEW_S_MAX

SKEW_MAX_S: Final = SKEW_S_MAX
"""The skew at which peers reject our records, or we reject theirs. Less is harmless."""
PEERS_MAX: Final = 32
"""Enough samples for a stable median."""
SET_S: Final = SKEW_MAX_S / 2
"""Drift from the monotonic clock that counts as a jump: above a leap second, below harmful skew."""


def unix_s() -> float:
    """Return the wall clock time, for display and for peers. Never use it for durations."""
    return time.time()  # noqa: TID251 - the one place


class WallClock:
    """Detects wall clock jumps by comparison with the monotonic clock."""

    def __init__(self, unix_s: Callable[[], float], steady_s: Callable[[], float]) -> None:
        """Args:
        unix_s: the wall clock.
        steady_s: the event loop's clock. It stops during suspend, so waking counts as a jump.
        """
        self.unix_s = unix_s
        self._steady_s = steady_s
        self._first_s = self._told_s = self._ahead_s

    @property
    def _ahead_s(self) -> float:
        return self.unix_s() - self._steady_s()

    @property
    def set_by_s(self) -> float:
        """The total wall clock jump since construction; milliseconds if there was none."""
        return self._ahead_s - self._first_s

    def look(self) -> float | None:
        """Return the wall clock jump since the last one reported, or None if below SET_S."""
        ahead_s = self._ahead_s
        change_s = ahead_s - self._told_s
        if abs(change_s) < SET_S:
            return None
        self._told_s = ahead_s
        return change_s


@dataclass(frozen=True, slots=True)
class _Offset:
    """Bounds on the peer's clock minus ours, as it was read at some point of the round trip."""

    low_s: float
    high_s: float

    @property
    def seconds(self) -> float:
        return (self.low_s + self.high_s) / 2


def _median(offsets_s: Iterable[float]) -> float:
    """Our own clock breaks a tie, so that one wrong clock among three is blamed alone."""
    values = list(offsets_s)
    return statistics.median(values if len(values) % 2 else [0.0, *values])


@dataclass(slots=True)
class ClockSkew:
    """The median of (peer's clock - ours), which is robust to one wrong or Byzantine peer."""

    _offsets: dict[PeerID, _Offset] = field(default_factory=dict)

    def observe(
        self, peer: PeerID, *, sent_unix_s: float, answered_unix_s: float, their_unix_s: float
    ) -> None:
        """Record a peer's clock, read between our two readings."""
        self._offsets.pop(peer, None)
        self._offsets[peer] = _Offset(their_unix_s - answered_unix_s, their_unix_s - sent_unix_s)
        if len(self._offsets) > PEERS_MAX:
            del self._offsets[next(iter(self._offsets))]

    def forget(self) -> None:
        """Discard all measurements, after a jump of our clock."""
        self._offsets.clear()

    def forget_departed(self, connected: Collection[PeerID]) -> None:
        """Discard the differing clocks that can no longer be read, and so would count forever."""
        for peer in self.differing.difference(connected):
            del self._offsets[peer]

    @property
    def differing(self) -> set[PeerID]:
        """The peers that may reject our records, or we theirs."""
        return {peer for peer, item in self._offsets.items() if abs(item.seconds) > SET_S}

    @property
    def seconds(self) -> float | None:
        """Positive if our clock is behind; None without samples. Accurate to half a round trip."""
        if not self._offsets:
            return None
        return _median(item.seconds for item in self._offsets.values())

    @property
    def problem(self) -> str | None:
        """Return a warning, or None. Only skew that latency cannot explain is blamed on our clock."""
        seconds = self.seconds
        if seconds is None:
            return None
        behind_s = _median(item.low_s for item in self._offsets.values())
        ahead_s = -_median(item.high_s for item in self._offsets.values())
        if max(behind_s, ahead_s) <= SKEW_MAX_S:
            return None
        side = "behind" if seconds > 0 else "ahead of"
        return f"this machine's clock is {abs(seconds):.1f} s {side} its peers' (is NTP running?)"
