"""Assigns experts to nodes deterministically: nodes with the same view get the same result."""

from __future__ import annotations

import functools
import hashlib
import itertools
import math
from collections import Counter
from collections.abc import Iterable, Mapping

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.uid import ExpertUID


def preference(uid: ExpertUID, nodes: Iterable[PeerID]) -> list[PeerID]:
    """Return the nodes in this expert's order of preference, by rendezvous hashing."""
    return sorted(nodes, key=functools.partial(_rank, uid))


@functools.lru_cache(maxsize=1 << 16)
def _rank(uid: ExpertUID, node: PeerID) -> bytes:
    return hashlib.blake2b(b"%s\0%s" % (str(uid).encode(), node), digest_size=8).digest()


def assign(
    orphans: Iterable[ExpertUID],
    capacities: Mapping[PeerID, int],
    hosted: Mapping[PeerID, int],
    *,
    total: int,
) -> dict[ExpertUID, list[PeerID]]:
    """Return the candidate hosts of each orphan, in fallback order.

    Nodes below their fair share come first, then `preference` decides. Full nodes get nothing.

    Args:
      capacities: the maximum number of experts per node.
      hosted: the current number of experts per node.
      total: experts in the run.
    """
    load = Counter({node: hosted.get(node, 0) for node in capacities})
    share = math.ceil(total / max(1, len(capacities)))
    orders = {}
    for uid in sorted(orphans):
        free = [node for node in capacities if load[node] < capacities[node]]
        order = preference(uid, free)
        order.sort(key=lambda node: load[node] >= share)
        if order:
            load[order[0]] += 1
        orders[uid] = order
    return orders


def due_from(
    donor: PeerID,
    taker: PeerID,
    hosted: Mapping[PeerID, int],
    capacities: Mapping[PeerID, int],
    *,
    total: int,
) -> int:
    """Return how many experts a node above its share gives, at least 1. Others give theirs too."""
    share = total / len(capacities)
    surplus = hosted[donor] - share
    surpluses = sum(max(0.0, count - share) for count in hosted.values())
    lacking = min(share, capacities[taker]) - hosted.get(taker, 0)
    return max(1, int(min(surplus, lacking * surplus / surpluses)))


def across_layers(uids: Iterable[ExpertUID], count: int) -> list[ExpertUID]:
    """Choose experts from the layers that have most, so that hosts compute each layer in parallel."""
    layers = itertools.groupby(sorted(uids), key=lambda uid: uid.layer)
    ranked = sorted((pair for _, layer in layers for pair in enumerate(layer)), reverse=True)
    return sorted(uid for _, uid in ranked[:count])


def fraction(uid: ExpertUID) -> float:
    """Return a number between 0 and 1 derived from the expert's name."""
    return hashlib.blake2b(str(uid).encode(), digest_size=1).digest()[0] / 256
