"""Tracks the peers to which this node has proven its membership in the run."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import Final

from murmura.protocols.ids import PeerID

ANSWERED_S: Final = 20.0
"""Two newly connected peers introduce themselves to each other within this time."""


class Introductions:
    """Remembers each introduction until the peer disconnects or is seen to have restarted."""

    def __init__(self) -> None:
        self._made: dict[PeerID, float] = {}

    def made(self, peer: PeerID, now_s: float) -> None:
        self._made[peer] = now_s

    def known_to(self, connected: AbstractSet[PeerID]) -> frozenset[PeerID]:
        """Return the connected peers that know us, and forget the disconnected ones."""
        self._made = {peer: at_s for peer, at_s in self._made.items() if peer in connected}
        return frozenset(self._made)

    def is_new_to(self, peer: PeerID, now_s: float) -> bool:
        """Record a peer's introduction; True if it must have restarted and forgotten us."""
        if now_s - self._made.get(peer, now_s) < ANSWERED_S:
            return False
        del self._made[peer]
        return True
