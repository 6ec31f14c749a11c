"""The gossip graph. Every peer computes it locally, and both ends of an edge agree on it.

`random` is the union of degree / 2 rings, each in a different hashed order of the PeerIDs. An edge
shared by two rings leaves both ends below the degree; extra rings connect only such peers.

With rings, a departure only joins the peer's two neighbours in each ring. Both detect the departure
directly, without waiting for the DHT.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Sequence
from typing import Final, Literal, TypeAlias

from murmura.protocols.ids import PeerID

Kind: TypeAlias = Literal["random", "ring", "exponential", "full"]

PEERS_MAX: Final = 16_384
"""Maximum live peers considered. Beyond it, the first in the ring's hashed order are used."""
FULL_MAX: Final = 64
"""Beyond this degree a peer cannot buffer every model, so `full` becomes `random` with this degree."""
_FILLING_RINGS: Final = 16


class Topology:
    """The rule that gives each peer its neighbours.

    Args:
      seed: the run's seed, so that the same peers get a different graph in another run.
    """

    __slots__ = ("_degree", "_kind", "_places", "_seed")

    def __init__(self, kind: Kind, *, degree: int, seed: int) -> None:
        self._kind = kind
        self._degree = degree
        self._seed = seed
        self._places: dict[int, dict[PeerID, bytes]] = {}

    def neighbours(self, own: PeerID, others: Collection[PeerID]) -> frozenset[PeerID]:
        """Return our neighbours among the live peers. Symmetric: b is a's neighbour if and only if a is b's.

        Takes 0.1 s for 10,000 peers the first time and 0.05 s after a change.
        """
        peers = {own, *others}
        if len(peers) > PEERS_MAX:
            peers = {own, *self._order(peers, 0)[: PEERS_MAX - 1]}
        degree = self._degree if self._kind == "random" else FULL_MAX
        if self._kind in ("random", "full"):
            if len(peers) <= degree + 1:
                return frozenset(peers - {own})
            return self._random(own, peers, degree)
        order = self._order(peers, 0)
        place = order.index(own)
        distances = [1] if self._kind == "ring" else _powers(len(order))
        found = {order[(place + sign * far) % len(order)] for far in distances for sign in (1, -1)}
        return frozenset(found - {own})

    def _random(self, own: PeerID, peers: set[PeerID], degree: int) -> frozenset[PeerID]:
        edges: dict[PeerID, set[PeerID]] = {peer: set() for peer in peers}
        rings = degree // 2
        for ring in range(rings):
            order = self._order(peers, ring)
            for a, b in zip(order, [*order[1:], order[0]], strict=True):
                edges[a].add(b)
                edges[b].add(a)
        for ring in range(rings, rings + _FILLING_RINGS):
            short = [peer for peer in peers if len(edges[peer]) < degree]
            if len(short) < 2:
                break
            self._fill(edges, self._order(short, ring), ring, degree)
        return frozenset(edges[own])

    def _fill(
        self, edges: dict[PeerID, set[PeerID]], order: Sequence[PeerID], ring: int, degree: int
    ) -> None:
        """Connect peers below the degree along one more ring. Edge order is hashed, so changes stay local."""
        places = self._places[ring]
        candidates = list(zip(order, [*order[1:], order[0]], strict=True))
        candidates.sort(key=lambda edge: _mixed(places[edge[0]], places[edge[1]]))
        for a, b in candidates:
            if a != b and len(edges[a]) < degree and len(edges[b]) < degree:
                edges[a].add(b)
                edges[b].add(a)

    def _order(self, peers: Collection[PeerID], ring: int) -> list[PeerID]:
        """Sort peers by their hash in this ring. Hashes are kept for the peers that were asked for last."""
        known = self._places.get(ring, {})
        if len(known) > 2 * PEERS_MAX:
            known = {}
        for peer in peers:
            if peer not in known:
                known[peer] = self._hash(peer, ring)
        self._places[ring] = known
        return sorted(peers, key=known.__getitem__)

    def _hash(self, peer: PeerID, ring: int) -> bytes:
        text = b"murmura neighbours:%d:%d:" % (self._seed, ring)
        return hashlib.blake2b(text + peer, digest_size=16).digest()


def degree_of(kind: Kind, *, degree: int, peers: int) -> int:
    """Return the most neighbours that one of this many peers has."""
    most = {"random": degree, "ring": 2, "exponential": 2 * len(_powers(peers)), "full": FULL_MAX}
    return min(most[kind], peers - 1)


def _mixed(a: bytes, b: bytes) -> int:
    return int.from_bytes(a, "big") ^ int.from_bytes(b, "big")


def _powers(peers: int) -> list[int]:
    """Return 1, 2, 4, ... up to half the ring: beyond it the other direction is nearer."""
    return [1 << bit for bit in range(peers.bit_length()) if 1 << bit <= peers // 2] or [1]
