"""Stopping before the run ends: when this peer stopped, and which members left shortly before."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from murmura.protocols.ids import PeerID

GONE_S: Final = 60.0
"""How long the DHT may still list a peer that has left."""
LAST_S: Final = 40.0
"""A stopping peer starts no round after this long. One in flight still finishes."""
TOGETHER_S: Final = 30.0
"""Peers that stop within this time of each other end with the same model."""


class Stopping:
    """Tracks an early stop. The caller supplies the time."""

    def __init__(self) -> None:
        self._left_s: dict[PeerID, float] = {}
        """When members left."""
        self._stopped_s = math.inf
        self.is_over = False
        """Whether our parameters are final."""

    @property
    def wanted(self) -> bool:
        """Whether a stop was requested, so that no further step is trained."""
        return self._stopped_s < math.inf

    @property
    def gives_up_at_s(self) -> float:
        """The deadline for starting a round with the remaining work."""
        return math.inf if self.is_over else self._stopped_s + LAST_S

    def stop(self, now_s: float) -> None:
        self._stopped_s = min(self._stopped_s, now_s)

    def left(self, now_s: float, peer: PeerID) -> None:
        self._left_s[peer] = now_s

    def returned(self, peer: PeerID) -> None:
        self._left_s.pop(peer, None)

    def has_gone(self, now_s: float, peer: PeerID) -> bool:
        """Tell whether a peer has left recently, although the DHT may still list it."""
        return now_s < self._left_s.get(peer, -math.inf) + GONE_S

    def follows(self, group: Iterable[PeerID]) -> bool:
        """Tell whether a member of our last round has just left, so that we keep that round's
        result.
        """
        since_s = self._stopped_s - TOGETHER_S
        return self.wanted and any(self._left_s.get(peer, -math.inf) > since_s for peer in group)
