"""Announcements of membership changes on the run's GossipSub topic.

An announcement is only a hint: its sender is queried like a peer listed in the DHT. It reaches non-members and lagging
members that the leader cannot contact, even while the DHT is stale or down. The topic may lose, delay and repeat
messages, and is silent while the membership does not change.
"""

from __future__ import annotations

import math
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.messages import Announcement

SPREADERS_MAX: Final = 16
"""How many announcers are remembered, newest first. Non-members can announce too, so the DHT's contacts are also queried."""


class Announcer:
    """Decides when one peer publishes an announcement, and whom it queries after receiving one.

    Args:
      pause_s: Minimum interval between this peer's announcements.
    """

    __slots__ = ("_pause_s", "_spread_s", "_untold", "spreaders")

    def __init__(self, pause_s: float) -> None:
        self.spreaders: tuple[PeerID, ...] = ()
        """The peers that claim to know records that this node lacks."""
        self._pause_s = pause_s
        self._spread_s = -math.inf
        self._untold: int | None = None

    def members_changed(self, index: int) -> None:
        """Schedule an announcement, because this leader's record `index` changed the membership."""
        self._untold = index

    def due(self, now_s: float) -> Announcement | None:
        """Return the announcement to publish now, if any. Each is returned once."""
        if self._untold is None or now_s < self._spread_s + self._pause_s:
            return None
        announcement = Announcement(self._untold)
        self._untold = None
        self._spread_s = now_s
        return announcement

    def remember(self, peer: PeerID) -> None:
        """Add a peer to those that are queried for records."""
        others = (known for known in self.spreaders if known != peer)
        self.spreaders = (peer, *others)[:SPREADERS_MAX]

    def forget(self) -> None:
        """Forget the announcers. A member queries other members instead."""
        self.spreaders = ()
