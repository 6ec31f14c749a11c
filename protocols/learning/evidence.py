"""Paired tests, which tell a difference between two models from the noise of a few rows."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

ROWS_MIN: Final = 20
"""A verdict rests on this many rows, unless the data has fewer."""
_SIGNIFICANCE: Final = 0.05
_STUDENT_T: Final = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31)
"""The 97.5% quantiles, from one degree of freedom."""


@dataclass(frozen=True, slots=True)
class LossChange:
    """The mean losses of two models on the same rows."""

    before: float
    after: float
    noise: float | None
    """Half the 95% confidence interval of their difference; None for a single row."""

    @property
    def has_fallen(self) -> bool:
        return self.noise is not None and self.before - self.after > self.noise

    @property
    def has_risen(self) -> bool:
        return self.noise is not None and self.after - self.before > self.noise


def loss_change(before: Sequence[float], after: Sequence[float], terms: int) -> LossChange | None:
    """Apply a paired t-test to each row's summed loss. None unless there are finite losses.

    Args:
      terms: the tokens or pairs of all rows, over which the mean is taken.
    """
    differences = [new - old for old, new in zip(before, after, strict=True)]
    if not (terms and all(map(math.isfinite, differences))):
        return None
    noise = None
    if (rows := len(differences)) > 1:
        noise = _student_t(rows - 1) * statistics.stdev(differences) * math.sqrt(rows) / terms
    return LossChange(sum(before) / terms, sum(after) / terms, noise)


def outnumbers(more: int, fewer: int) -> bool:
    """Apply a one-sided sign test to the counts of rows that have changed in each direction."""
    changed = more + fewer
    return sum(math.comb(changed, n) for n in range(fewer + 1)) / (1 << changed) < _SIGNIFICANCE


def _student_t(freedom: int) -> float:
    return _STUDENT_T[freedom - 1] if freedom <= len(_STUDENT_T) else 1.96 + 2.4 / (freedom - 1)
