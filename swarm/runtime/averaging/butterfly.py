"""The arithmetic of a butterfly all-reduce, in which each member reduces one shard ("part").

The result must be bitwise identical for all members and thread counts. Sums are therefore in PeerID
order and elementwise, and `squared_norm` uses a fixed grouping.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.errors import LocalProtocolError
from murmura.swarm.runtime.hosting.progress import advance

_ROW: Final = 1024
"""Elements that one thread sums at once. Fixed, because another grouping rounds differently."""
_BLOCK: Final = 1024 * _ROW


def part_slices(elements: int, members: int) -> tuple[slice, ...]:
    """Split a vector into one shard per member. Sizes differ by at most one, and may be zero."""
    size, larger = divmod(elements, members)
    ends = [size * (index + 1) + min(index + 1, larger) for index in range(members)]
    return tuple(slice(start, end) for start, end in zip([0, *ends], ends, strict=False))


@torch.no_grad()
def reduce_part(contributions: Sequence[Tensor]) -> Tensor:
    """Sum the members' contributions to one shard.

    Args:
      contributions: (n,) float32 or float64 each, all of one dtype, in PeerID order. They are not changed.
    Returns:
      (n,) of the same dtype, newly allocated.
    """
    first, *others = contributions
    if any(other.shape != first.shape or other.dtype != first.dtype for other in others):
        raise LocalProtocolError("contributions to one shard differ in shape or dtype")
    total = first.clone()
    for other in others:
        total += other
    return total


@torch.no_grad()
def squared_norm(part: Tensor) -> float:
    """Return the sum of squares of a flat vector, in float64, the same for any number of threads."""
    sums: list[float] = []
    for block in torch.split(part, _BLOCK):
        rows = math.ceil(block.numel() / _ROW)
        padded = torch.zeros(rows * _ROW, dtype=torch.float64)
        padded[: block.numel()] = block
        sums += padded.square_().view(rows, _ROW).sum(dim=1).tolist()
        advance()
    return math.fsum(sums)


def clip_scale(squared_norms: Sequence[float], *, clip_norm: float) -> float:
    """Return the factor, at most 1.0, that clips a gradient's norm to `clip_norm`.

    Args:
      squared_norms: of the mean gradient, one per stage or per shard, in any order.
      clip_norm: 0 turns clipping off.
    """
    norm = math.sqrt(math.fsum(squared_norms))
    return clip_norm / norm if 0.0 < clip_norm < norm else 1.0
