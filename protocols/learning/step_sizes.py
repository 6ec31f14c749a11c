"""Weights for scripts whose optimizer steps cover different numbers of samples.

Each peer states its size, and the owner of a shard weights the members' updates by it. The sizes
are untrusted, so no member counts more than `RATIO_MAX` times as much as another.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from murmura.protocols.frames import number_untrusted

RATIO_MAX: Final = 8.0


@dataclass(frozen=True, slots=True)
class StepSize:
    ranks: int = 1
    samples: int = 0
    """Over all ranks; 0 if the script has not stated it."""


def step_size_untrusted(raw: bytes) -> StepSize:
    """Read a peer's record in the DHT. Earlier releases state no size."""
    return StepSize(number_untrusted(raw, "ranks") or 1, number_untrusted(raw, "samples") or 0)


def step_weight(size: StepSize, members: Collection[StepSize]) -> float:
    """Return the weight of a step, from 1 to `RATIO_MAX`: by samples if all state them, else by ranks."""
    sizes = (size, *members)
    by_samples = all(each.samples for each in sizes)
    amounts = [each.samples if by_samples else each.ranks for each in sizes]
    return min(RATIO_MAX, amounts[0] / min(amounts))
