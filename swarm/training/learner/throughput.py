"""A peer's recent training loss and throughput, for its status."""

from __future__ import annotations

import math
import statistics
from collections import deque
from typing import Final

_LATELY: Final = 50
"""The window of the moving averages, in batches."""
_LOSSES_MIN: Final = 4


class RecentBatches:
    """Moving averages over a peer's last batches. The caller supplies the time.

    Args:
      batch: their usual size.
    """

    def __init__(self, batch: int) -> None:
        self._batch = batch
        self._losses: deque[float] = deque(maxlen=_LATELY)
        self._times_s: deque[float] = deque(maxlen=_LATELY)
        self._sizes: deque[int] = deque(maxlen=_LATELY)
        self._losses_seen = 0
        self.samples_trained = 0

    def trained(self, now_s: float, loss: float | None, samples: int | None = None) -> None:
        """Record a batch. `loss` is None if the batch was skipped or not finite."""
        self._sizes.append(self._batch if samples is None else samples)
        if loss is not None:
            self.samples_trained += self._sizes[-1]
        if loss is not None and not math.isnan(loss):  # a script may report its loss only later
            self._losses.append(loss)
            self._losses_seen += 1
            if len(self._losses) > max(_LOSSES_MIN, self._losses_seen // 10):
                self._losses.popleft()
        self._times_s.append(now_s)

    def forget_losses(self) -> None:
        """The model has been replaced."""
        self._losses.clear()
        self._losses_seen = 0

    @property
    def loss(self) -> float | None:
        """The mean over the last tenth of the batches, since a loss falls fast at first."""
        return statistics.fmean(self._losses) if self._losses else None

    @property
    def seconds_per_batch(self) -> float:
        """0 before the second batch."""
        times_s = self._times_s
        return (times_s[-1] - times_s[0]) / (len(times_s) - 1) if len(times_s) > 1 else 0.0

    @property
    def samples_per_second(self) -> float | None:
        """None before the second batch."""
        times_s = self._times_s
        if len(times_s) < 2 or times_s[-1] == times_s[0]:
            return None
        return (sum(self._sizes) - self._sizes[0]) / (times_s[-1] - times_s[0])
