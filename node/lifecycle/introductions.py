"""To whom this node has shown that it is a member of the run."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import Final

from murmura.protocols.ids import PeerID

ANSWERED_S: Final = 20.0
"""Two that have just met introduce themselves to each other within this time."""


class Introductions:
    """Remembers them for as long as the connection lasts, and the other node, as far as that shows."""

    def __init__(self) -> None:
        self._made: dict[PeerID, float] = {}

    def made(self, peer: PeerID, now_s: float) -> None:
        self._made[peer] = now_s

    def known_to(self, connected: AbstractSet[PeerID]) -> frozenset[PeerID]:
        """Return who of the connected knows us; the others are forgotten."""
        self._made = {peer: at_s for peer, at_s in self._made.items() if peer in connected}
        return frozenset(self._made)

    def is_new_to(self, peer: PeerID, now_s: float) -> bool:
        """Take note that a peer introduces itself. True when it must have forgotten us: it has been started anew since."""
        if now_s - self._made.get(peer, now_s) < ANSWERED_S:
            return False
        del self._made[peer]
        return True
