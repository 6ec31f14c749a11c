"""Compares members' vectors with this peer's update, in one round and summed over recent ones.

A small bias hides in the noise of a single round. In the sum it grows linearly, and noise only
with the root of the rounds (SafeguardSGD, Allen-Zhu et al. 2021, arXiv:2012.14368).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.collective.scores import Comparison
from murmura.protocols.ids import PeerID

_DECAY: Final = 1 - 1 / 32
_RATIO_MAX: Final = 2.0
_MEMBERS_MAX: Final = 128


@dataclass(slots=True)
class _Sum:
    pair: Tensor
    rounds: float = 0.0


class Drift:
    """Running sums of one kind of vector, by member. Used on the codec thread."""

    def __init__(self) -> None:
        self._sums: dict[PeerID, _Sum] = {}

    def add(self, members: Mapping[int, PeerID], pairs: Tensor) -> dict[int, Comparison]:
        """Add some rows of `pairs`, and compare the sums of these members."""
        norms = torch.linalg.vector_norm(pairs, dim=2, keepdim=True)
        # Clipped, so that one bad round does not count against a member for long.
        clipped = (pairs * (_RATIO_MAX * norms[:, 1:] / norms).clamp_(max=1.0)).nan_to_num_()
        for older in self._sums.values():
            older.pair.mul_(_DECAY)
            older.rounds *= _DECAY
        sums = {}
        for row, peer in members.items():
            found = self._sums.pop(peer, None) or _Sum(torch.zeros_like(pairs[row]))
            found.pair += clipped[row]
            found.rounds += 1
            sums[row] = self._sums[peer] = found
        for peer in list(self._sums)[:-_MEMBERS_MAX]:
            del self._sums[peer]
        compared = compare(torch.stack([item.pair for item in sums.values()])) if sums else {}
        return {row: replace(compared[at], rounds=sums[row].rounds) for at, row in enumerate(sums)}


def compare(pairs: Tensor) -> dict[int, Comparison]:
    """Compare sketches of each member's vector and of ours, (members, 2, buckets), by row."""
    squares = torch.linalg.vector_norm(pairs, dim=2).square_()
    products = torch.linalg.vecdot(pairs[:, 0], pairs[:, 1])
    rows = torch.column_stack([squares, products]).nan_to_num_().tolist()
    return {row: Comparison(*values) for row, values in enumerate(rows)}
