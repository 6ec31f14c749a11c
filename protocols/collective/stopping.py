"""Stopping before the run ends: when this peer stopped, and which members left shortly before."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from murmura.protocols.ids import PeerID

GONE_S: Final = 60.0
"""Who left is named by the directory a little longer."""
LAST_S: Final = 40.0
"""Then who stops begins no further round; one that is on its way ends."""
TOGETHER_S: Final = 30.0
"""Who stops within this time of a member stops together with it."""


class Stopping:
    """Knows no clock, and nothing of rounds."""

    def __init__(self) -> None:
        self._left_s: dict[PeerID, float] = {}
        """When members left."""
        self._stopped_s = math.inf
        self.is_over = False
        """Our parameters are what they will be."""

    @property
    def wanted(self) -> bool:
        """We train no further step."""
        return self._stopped_s < math.inf

    @property
    def gives_up_at_s(self) -> float:
        """When no further round is begun for what is left."""
        return math.inf if self.is_over else self._stopped_s + LAST_S

    def stop(self, now_s: float) -> None:
        self._stopped_s = min(self._stopped_s, now_s)

    def left(self, now_s: float, peer: PeerID) -> None:
        self._left_s[peer] = now_s

    def returned(self, peer: PeerID) -> None:
        self._left_s.pop(peer, None)

    def has_gone(self, now_s: float, peer: PeerID) -> bool:
        """Tell whether a peer has left, though the directory may still name it."""
        return now_s < self._left_s.get(peer, -math.inf) + GONE_S

    def follows(self, group: Iterable[PeerID]) -> bool:
        """Tell whether one of those with whom we averaged last has just left with the outcome: then it is ours, too."""
        since_s = self._stopped_s - TOGETHER_S
        return self.wanted and any(self._left_s.get(peer, -math.inf) > since_s for peer in group)
