"""Random directions in parameter space, which any machine regenerates bit for bit from a seed.

A direction has +1 or -1 for each parameter. The signs are bits of Philox-4x64, an integer generator
whose stream NumPy keeps fixed. One byte per parameter holds eight directions, so a lookup in a table
of 256 sums adds all eight at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from murmura.swarm.runtime.hosting.progress import advance

_BITS: Final = 8
_COUNTER_BYTES: Final = 32
"""Philox yields this many bytes for each value of its counter."""
_SIGNS: Final = 1.0 - 2.0 * (np.arange(256) >> np.arange(_BITS)[:, None] & 1)  # (8, 256)


class Perturbation:
    """A weighted sum of directions. It takes no memory: slicing computes a range, as float32.

    Args:
      terms: pairs of a 16-byte seed and the coefficients of its directions 0, 1, 2, ...
    """

    def __init__(self, terms: Iterable[tuple[bytes, Sequence[float]]]) -> None:
        self._tables = [
            (seed, first // _BITS, _table(coefficients[first : first + _BITS]))
            for seed, coefficients in terms
            for first in range(0, len(coefficients), _BITS)
            if any(coefficients[first : first + _BITS])
        ]

    @classmethod
    def along(cls, seed: bytes, direction: int, length: float) -> Perturbation:
        return cls([(seed, [0.0] * direction + [length])])

    def __getitem__(self, span: slice) -> Tensor:
        total = np.zeros(span.stop - span.start, dtype=np.float32)
        for seed, stream, table in self._tables:
            total += table.take(_random_bytes(seed, stream, span))
            advance()
        return torch.from_numpy(total)


def _table(coefficients: Sequence[float]) -> NDArray[np.float32]:
    """Return the signed sum for each byte. A matrix product would round differently on other CPUs."""
    table = np.zeros(256)
    for coefficient, signs in zip(coefficients, _SIGNS, strict=False):
        table += coefficient * signs
    return table.astype(np.float32)


def _random_bytes(seed: bytes, stream: int, span: slice) -> NDArray[np.uint8]:
    counter, skipped = divmod(span.start, _COUNTER_BYTES)
    end = skipped + span.stop - span.start
    generator = np.random.Philox(key=int.from_bytes(seed, "little"), counter=stream << 64 | counter)
    words = np.asarray(generator.random_raw(-(-end // 8)), dtype="<u8")
    return words.view(np.uint8)[skipped:end]
