"""The task: sums of two different two-digit numbers."""

from __future__ import annotations

import itertools
import random
from typing import Final, NamedTuple

_HELD_OUT: Final = 256


class Sum(NamedTuple):
    question: str
    answer: str


def _all_sums() -> list[Sum]:
    """Each pair occurs in one order only, so that no unseen sum is a trained one reversed."""
    pairs = list(itertools.combinations(range(10, 100), 2))
    random.Random(0).shuffle(pairs)
    ordered = (pair[::-1] if index % 2 else pair for index, pair in enumerate(pairs))
    return [Sum(f"What is {a} + {b}?", str(a + b)) for a, b in ordered]


_SUMS: Final = _all_sums()
TEST: Final = _SUMS[:_HELD_OUT]
VALIDATION: Final = _SUMS[_HELD_OUT : 2 * _HELD_OUT]
"""For the sweep."""
TRAINING: Final = _SUMS[2 * _HELD_OUT :]
