"""Shuffled passes without replacement, identical on every machine and library version."""

from __future__ import annotations

import functools
import hashlib

import numpy as np
from numpy.typing import NDArray


@functools.lru_cache(maxsize=4)
def permutation(count: int, seed: str) -> NDArray[np.intp]:
    """Order `range(count)` by 64-bit words of the seed's SHAKE-128 stream."""
    words = np.frombuffer(hashlib.shake_128(seed.encode()).digest(8 * count), dtype="<u8")
    return np.argsort(words, kind="stable")


def sample_at(position: int, count: int, seed: str) -> int:
    """Return which of `count` samples is at this position of an endless series of passes."""
    number, offset = divmod(position, count)
    return int(permutation(count, f"{seed}:{number}")[offset])
