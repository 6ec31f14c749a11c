"""Keeps a node's uploads of copies within a share of its link, in pieces that delay little else.

Unless it is known, the rate to a reader follows from the time between a piece and that reader's
next request, less the round trip. Tiny pieces measure the round trip.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Container
from typing import Final

from murmura.protocols.ids import PeerID

LINK_SHARE: Final = 0.095
"""With framing and inventories, this stays below a tenth."""
PIECE_BYTES_MIN: Final = 1024
PIECE_BYTES_MAX: Final = 1024 * 1024
ASSUMED_BYTES_PER_S: Final = 1.25e6
_USUAL_BYTES_MIN: Final = 16 * 1024
_PIECE_S: Final = 0.1
"""A piece occupies the link for this long, or for a round trip if that is longer."""
_CATCH_UP_S: Final = 5.0
"""A request that activations have delayed by less than this does not delay the following pieces."""
_UNPACED_PIECES: Final = 4
"""On an idle link pieces are this much larger, so that round trips cost little."""
_PROBE_EVERY: Final = 8
_SAMPLES: Final = 16
_SAMPLES_MIN: Final = 3


class _Path:
    """The measured route to one reader."""

    def __init__(self) -> None:
        self.pieces = 0
        self.in_flight: tuple[float, int] | None = None
        """When the last piece was sent, and its size."""
        self._round_trips: deque[float] = deque(maxlen=_SAMPLES)
        self._rates: deque[float] = deque(maxlen=_SAMPLES)

    @property
    def round_trip_s(self) -> float:
        return min(self._round_trips) if len(self._round_trips) >= _SAMPLES_MIN else 0.0

    @property
    def bytes_per_s(self) -> float:
        """The upper quartile, because most pieces share the link with activations."""
        if not self._rates:
            return ASSUMED_BYTES_PER_S
        return sorted(self._rates)[3 * len(self._rates) // 4]

    def acknowledged(self, now_s: float) -> None:
        if self.in_flight is None:
            return
        sent_s, byte_count = self.in_flight
        self.in_flight = None
        seconds = max(now_s - sent_s, 1e-4)
        if byte_count <= PIECE_BYTES_MIN:
            self._round_trips.append(seconds)
        else:
            self._rates.append(byte_count / max(seconds - self.round_trip_s, seconds / 2))


class Pacer:
    """One node's uploads to all readers.

    Args:
      limit: The link's rate in bytes per second, if it is known.
    """

    def __init__(self, limit: float | None) -> None:
        self.sent_bytes = 0
        self._limit = limit
        self._paths = defaultdict[PeerID, _Path](_Path)
        self._free_s = -math.inf

    @property
    def bytes_per_s(self) -> float:
        """The whole link's rate, to the slowest reader."""
        rates = (path.bytes_per_s for path in self._paths.values())
        return self._limit or min(rates, default=ASSUMED_BYTES_PER_S)

    def next_piece(
        self, now_s: float, reader: PeerID, remaining: int, *, paced: bool
    ) -> tuple[float, int]:
        """Take a reader's request, and return when to send how many of the remaining bytes."""
        path = self._paths[reader]
        path.acknowledged(now_s)
        path.pieces += 1
        rate = self._limit or path.bytes_per_s
        seconds = max(_PIECE_S, path.round_trip_s) * (1 if paced else _UNPACED_PIECES)
        size = min(max(int(rate * seconds), _USUAL_BYTES_MIN), PIECE_BYTES_MAX)
        if self._limit is None and path.pieces % _PROBE_EVERY == 0:
            size = PIECE_BYTES_MIN
        size = min(size, remaining)
        if not paced:
            return now_s, size
        due_s = self._free_s if now_s < self._free_s + _CATCH_UP_S else now_s
        self._free_s = due_s + size / (LINK_SHARE * rate)
        return max(now_s, due_s), size

    def refund(self, reader: PeerID, byte_count: int) -> None:
        """Release the time for the bytes that compression has removed from a paced piece."""
        self._free_s -= byte_count / (LINK_SHARE * (self._limit or self._paths[reader].bytes_per_s))

    def sent(self, now_s: float, reader: PeerID, byte_count: int, *, last: bool) -> None:
        """Record a piece. No request follows a copy's last one."""
        self.sent_bytes += byte_count
        self._paths[reader].in_flight = None if last else (now_s, byte_count)

    def interrupted(self, reader: PeerID) -> None:
        """Record that a reader's next request does not acknowledge the last piece."""
        self._paths[reader].in_flight = None

    def keep_only(self, members: Container[PeerID]) -> None:
        for reader in [peer for peer in self._paths if peer not in members]:
            del self._paths[reader]
