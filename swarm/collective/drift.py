"""Compares members' vectors with this peer's update, in one round and summed over recent ones.

A small bias hides in the noise of a single round. In the sum it grows linearly, and noise only
with the root of the rounds (SafeguardSGD, Allen-Zhu et al. 2021, arXiv:2012.14368).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from murmura.protocols.collective.scores import Comparison
from murmura.protocols.ids import PeerID

_DECAY: Final = 1 - 1 / 32
_RATIO_MAX: Final = 2.0
_MEMBERS_MAX: Final = 128


@dataclass(slots=True)
class _Sum:
    pair: NDArray[np.float64]
    rounds: float = 0.0


class Drift:
    """Of one kind of vector. Used on the codec thread."""

    def __init__(self) -> None:
        self._sums: dict[PeerID, _Sum] = {}

    def add(self, members: Mapping[int, PeerID], pairs: Tensor) -> dict[int, Comparison]:
        """Add some rows of `pairs`, and compare the sums of these members."""
        for older in self._sums.values():
            older.pair *= _DECAY
            older.rounds *= _DECAY
        sums, rows = {}, _finite(pairs)
        for row, peer in members.items():
            theirs, ours = pair = rows[row]
            # Clipped, so that one bad round does not count against a member for long.
            if (square := theirs @ theirs) > (limit := _RATIO_MAX**2 * (ours @ ours)):
                theirs *= math.sqrt(limit / square)
            found = self._sums.pop(peer, None) or _Sum(np.zeros_like(pair))
            found.pair += pair
            found.rounds += 1
            sums[row] = self._sums[peer] = found
        for peer in list(self._sums)[:-_MEMBERS_MAX]:
            del self._sums[peer]
        return {row: _compare(item.pair, item.rounds) for row, item in sums.items()}


def compare(pairs: Tensor) -> dict[int, Comparison]:
    """Compare sketches of each member's vector and of ours, (members, 2, buckets), by row."""
    return {row: _compare(pair) for row, pair in enumerate(_finite(pairs))}


def _compare(pair: NDArray[np.float64], rounds: float = 1.0) -> Comparison:
    theirs, ours = pair
    return Comparison(float(theirs @ theirs), float(ours @ ours), float(theirs @ ours), rounds)


def _finite(pairs: Tensor) -> NDArray[np.float64]:
    """In float64, no product of these overflows."""
    return pairs.nan_to_num().double().numpy()
