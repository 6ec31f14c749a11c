"""Which members of an adaptive run are training, as far as one peer can tell.

A member can only declare itself idle. One that feigns progress keeps the others on standby, as one
that trains very slowly would.
"""

from __future__ import annotations

from collections.abc import Collection

from murmura.protocols.collective.messages import PeerStatus
from murmura.protocols.ids import PeerID


class Activity:
    def __init__(self) -> None:
        self.advanced_s = 0.0
        """When the run was last seen to advance."""
        self._positions: dict[PeerID, tuple[int, int]] = {}
        """The step and the version that each working member last reported."""
        self._idle: dict[PeerID, int] = {}
        """Members that do not train, with the version of the state that they had then."""

    def is_idle(self, peer: PeerID, version: int) -> bool:
        """Tell whether a member has said that it does not train, with this state or a later one."""
        return self._idle.get(peer, -1) >= version

    def answered(self, now_s: float, peer: PeerID, status: PeerStatus) -> None:
        if not status.fragments:
            return
        version = status.fragments[0].version
        if version and not status.step:
            self.withdrew(peer, version)
            return
        if self._idle.get(peer, 0) <= version:
            self.resumed(peer)
        if self._positions.get(peer) != (status.step, version):
            self._positions[peer] = status.step, version
            self.advanced_s = now_s

    def withdrew(self, peer: PeerID, version: int) -> None:
        self._idle[peer] = version

    def resumed(self, peer: PeerID) -> None:
        self._idle.pop(peer, None)

    def keep_only(self, peers: Collection[PeerID]) -> None:
        self._positions = {peer: at for peer, at in self._positions.items() if peer in peers}
        self._idle = {peer: version for peer, version in self._idle.items() if peer in peers}
