"""A secret random projection of a stage's gradient, for comparing gradients without keeping them.

It is linear and roughly preserves norms and angles. The vector is read as a matrix of `_COLUMNS`
columns, whose rows are combined with random weights.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from functools import cached_property
from typing import Final

import torch
from torch import Tensor
from torch.nn.functional import pad

_COLUMNS: Final = 251
"""A prime, so that a column of a weight matrix spreads over all of them."""
_ROWS: Final = 2048
"""Per block. Blocks share their weights, up to random factors with a mean square of 1. With signs
alone, two huge elements could cancel by luck."""
_BLOCK: Final = _ROWS * _COLUMNS
_DRAWS: Final = 8


class Sketcher:
    """One projection. Its methods may run on any thread."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    @cached_property
    def _weights(self) -> Tensor:
        generator = torch.Generator().manual_seed(self._seed)
        return torch.randn(_DRAWS, _ROWS, generator=generator) / math.sqrt(_DRAWS)

    def of(self, values: Tensor, start: int) -> Tensor:
        """Project a vector that has `values` (n,) from `start` on, and zeros elsewhere."""
        total = torch.zeros(_DRAWS, _COLUMNS, dtype=torch.float64)
        while len(values):
            block, offset = divmod(start, _BLOCK)
            piece = values[: _BLOCK - offset]
            values = values[_BLOCK - offset :]
            start += len(piece)
            row, column = divmod(offset, _COLUMNS)
            rows = pad(piece.to("cpu", torch.float32), (column, -start % _COLUMNS))
            rows = rows.view(-1, _COLUMNS)
            rng = random.Random(self._seed + block)
            factors = [[rng.choice((-1, 1)) * rng.uniform(0.5, 1.43)] for _ in range(_DRAWS)]
            total += torch.tensor(factors) * (self._weights[:, row : row + len(rows)] @ rows)
        return total.view(-1)

    def of_parts(self, values: Tensor, parts: Sequence[slice], start: int = 0) -> Tensor:
        """Like `of`, with one row for each part of the vector."""
        inside = (values[max(0, part.start - start) : max(0, part.stop - start)] for part in parts)
        pairs = zip(inside, parts, strict=True)
        return torch.stack([self.of(piece, max(start, part.start)) for piece, part in pairs])
