"""A count sketch: a short linear summary of a vector that preserves inner products to about 2%."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

BUCKETS: Final = 2039
_PERIOD: Final = 1 << 19
"""The random weights repeat with this period, which is coprime to `BUCKETS`."""


class Sketcher:
    """The seed is secret, so no peer can choose a vector that the sketch misses."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    @functools.cached_property
    def _weights(self) -> NDArray[np.float32]:
        """These have unit variance. With magnitudes of exactly 1, two huge values could cancel."""
        drawn = torch.rand(_PERIOD, generator=torch.Generator().manual_seed(self._seed)) - 0.5
        return (drawn / 2 + 0.872 * drawn.sign()).numpy()

    def add(self, start: int, rows: Sequence[Tensor], out: Tensor) -> None:
        """Add the sketches of a range of k vectors, (m,) each, to `out`, (k, BUCKETS)."""
        offset = start % _PERIOD
        length = len(rows[0])
        if offset + length > _PERIOD:
            head = _PERIOD - offset
            self.add(start, [row[:head] for row in rows], out)
            self.add(start + head, [row[head:] for row in rows], out)
            return
        # `einsum` needs no temporary copy of the rows: on full chunks, 4 times as fast as torch.
        weights = self._weights[offset : offset + length]
        first = start % BUCKETS
        head = min(length, -start % BUCKETS)
        tail = length - (length - head) % BUCKETS
        whole = weights[head:tail].reshape(-1, BUCKETS)
        with np.errstate(all="ignore"):
            for row, sums in zip(map(Tensor.numpy, rows), out.numpy(), strict=True):
                sums[first : first + head] += row[:head] * weights[:head]
                sums += np.einsum("ij,ij->j", row[head:tail].reshape(-1, BUCKETS), whole)
                sums[: length - tail] += row[tail:] * weights[tail:]
