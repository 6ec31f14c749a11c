"""A count sketch: a short linear summary of a vector that preserves inner products to about 2%."""

from __future__ import annotations

import functools
from typing import Final

import torch
import torch.nn.functional as F
from torch import Tensor

BUCKETS: Final = 2039
_PERIOD: Final = 1 << 19
"""Of the random weights, and coprime to `BUCKETS`."""


class Sketcher:
    """The seed is secret, so no peer can choose a vector that the sketch misses."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    @functools.cached_property
    def _weights(self) -> Tensor:
        """Of unit variance. With magnitudes of exactly 1, two huge values could cancel."""
        drawn = torch.rand(_PERIOD, generator=torch.Generator().manual_seed(self._seed)) - 0.5
        return drawn / 2 + 0.872 * drawn.sign()

    def __call__(self, start: int, rows: Tensor) -> Tensor:
        """Sketch a range of k vectors, (k, m) to (k, BUCKETS). Sketches of ranges add up."""
        offset, length = start % _PERIOD, rows.size(1)
        if offset + length > _PERIOD:
            head = _PERIOD - offset
            return self(start, rows[:, :head]) + self(start + head, rows[:, head:])
        weighted = rows * self._weights[offset : offset + length]
        padded = F.pad(weighted, (start % BUCKETS, -(start + length) % BUCKETS))
        return padded.view(len(rows), -1, BUCKETS).sum(1)
