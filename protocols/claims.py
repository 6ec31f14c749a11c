"""Assigns data partitions without a coordinator: each peer publishes its claim in the DHT.

A peer claims a free partition. In a conflict the smaller PeerID keeps it, and the other peer moves to
a free one, or shares if there is none. Claims thus converge once both peers have seen each other's.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping

from murmura.protocols.ids import PeerID


def choose_partition(
    own: PeerID, claims: Mapping[PeerID, int], partitions: int, *, held: int | None
) -> int:
    """Return the partition to train on from now on.

    Args:
      claims: those of the other live peers; out-of-range claims are ignored.
      held: our current claim.
    """
    others = {
        peer: claim for peer, claim in claims.items() if peer != own and 0 <= claim < partitions
    }
    taken = Counter(others.values())
    if held is not None and 0 <= held < partitions:
        rivals = [peer for peer, claim in others.items() if claim == held]
        if not rivals or own < min(rivals) or len(taken) == partitions:
            return held
    # Each peer has its own order, so simultaneous joiners rarely choose the same partition.
    order = sorted(range(partitions), key=lambda number: _hash(own, number))
    return min(order, key=lambda number: taken[number])


def _hash(peer: PeerID, number: int) -> bytes:
    return hashlib.blake2b(b"murmura partition:%d:" % number + peer, digest_size=8).digest()
