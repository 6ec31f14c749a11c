"""Matches machines to stages by their speeds, before the first step.

No work has been timed by then, so each node reports the result of a short benchmark. A false one
changes which stage its sender hosts, which any node may choose, or makes a slow host a spare.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import SPARE, Member

_MARGIN: Final = 1.1
"""Smaller differences are noise, and do not justify loading another stage."""
_REPLACED_BELOW: Final = 0.5
"""A host with less than this share of the speed is not worth timing."""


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


def replacements(
    members: Sequence[Member], ratings: Mapping[PeerID, Rating], speeds: Sequence[float]
) -> dict[PeerID, int]:
    """Return the swaps of hosts with spares, for each host that is far slower than both a spare and another host.

    Args:
      speeds: The run's `pipeline.speeds`; empty if the stages were cut for equal machines.
    """
    rated = [member for member in members if member.peer in ratings]
    paces = {
        host: ratings[host.peer].flops / (speeds[host.stage] if speeds else 1.0)
        for host in rated
        if not host.is_spare
    }
    moves: dict[PeerID, int] = {}
    for host in sorted(paces, key=paces.__getitem__):
        able = {
            spare.peer: ratings[spare.peer].flops
            for spare in rated
            if spare.is_spare and spare.peer not in moves
            if ratings[spare.peer].can_host(host.stage)
            if ratings[host.peer].flops < _REPLACED_BELOW * ratings[spare.peer].flops
        }
        if able and paces[host] < _REPLACED_BELOW * max(paces.values()):
            moves |= {host.peer: SPARE, max(able, key=able.__getitem__): host.stage}
    return moves
