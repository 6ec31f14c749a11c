"""Congestion control for a trainer: enough microbatches in flight to fill the pipeline, plus one or two queued.

With too few, stages idle while messages travel. With too many, they queue at the slowest stage, and the step's end waits
for them. The method is that of TCP Vegas (SIGCOMM 1994).
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

_WAITING_MIN: Final = 1.0
_WAITING_MAX: Final = 2.0
"""The target range for the number of this trainer's queued microbatches."""
_REMEMBERED: Final = 256
"""The number of recent latencies whose minimum estimates the latency without queueing."""
MOST: Final = 32
_BURST_MAX: Final = 12
_SHORT_S: Final = 5.0
"""Round trips hardly matter to a microbatch that takes longer, and queued ones take memory."""


class Window:
    """Adapts the number of microbatches in flight to their latency.

    Args:
      first: The initial number.
    """

    def __init__(self, first: int) -> None:
        self._size = float(first)
        self._took_s: deque[float] = deque(maxlen=_REMEMBERED)

    @property
    def size(self) -> int:
        return math.floor(self._size)

    def size_for(self, share: int) -> int:
        """Return the size that lets a trainer start its share of a step without waiting for further leases."""
        is_short = min(self._took_s, default=math.inf) < _SHORT_S
        return max(self.size, min(share, _BURST_MAX)) if is_short else self.size

    def took(self, seconds: float) -> None:
        """Record a microbatch's latency through all stages. A non-positive value means that it was taken over, and is ignored."""
        if seconds <= 0:
            return
        self._took_s.append(seconds)
        waiting = self._size * (1 - min(self._took_s) / seconds)
        if waiting < _WAITING_MIN:
            self._size = min(MOST, self._size + 1 / self._size)
        elif waiting > _WAITING_MAX:
            self._size = max(1.0, self._size - 1 / self._size)
