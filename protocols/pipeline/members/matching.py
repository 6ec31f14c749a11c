"""Matches machines to stages that were cut for unequal speeds, once, before the first step.

No work has been timed by then, so each node reports the result of a short benchmark. A false one
only changes which stage its sender hosts, which any node may choose.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Member

_MARGIN: Final = 1.1
"""Smaller differences are noise, and do not justify loading another stage."""


@dataclass(frozen=True, slots=True)
class Rating:
    flops: float
    fits: tuple[int, ...] = ()
    """The stages that the node can hold; empty for any."""

    def can_host(self, stage: int) -> bool:
        return not self.fits or stage in self.fits


def moves_by_speed(
    members: Sequence[Member], ratings: Mapping[PeerID, Rating], speeds: Sequence[float]
) -> dict[PeerID, int]:
    """Return the swaps that put faster members on the stages that were cut for faster machines.

    Members without a rating stay where they are.

    Args:
      speeds: The run's `pipeline.speeds`.
    """
    rated = sorted((m for m in members if m.peer in ratings), key=lambda m: -speeds[m.stage])
    stages = [member.stage for member in rated]
    peers = [member.peer for member in rated]
    for large, large_stage in enumerate(stages):
        for small, small_stage in enumerate(stages[large:], large):
            present = ratings[peers[large]]
            other = ratings[peers[small]]
            if (
                speeds[large_stage] > speeds[small_stage]
                and other.flops > _MARGIN * present.flops
                and other.can_host(large_stage)
                and present.can_host(small_stage)
            ):
                peers[large], peers[small] = peers[small], peers[large]
    matched = dict(zip(peers, stages, strict=True))
    return {m.peer: matched[m.peer] for m in rated if matched[m.peer] != m.stage}
