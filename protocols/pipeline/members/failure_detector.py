"""The failure detector. A suspicion is only a guess, used to choose whom to query and whose removal to propose.

A quorum decides the consequences, and a member that was wrongly suspected rejoins.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.wire.links import IsRelayed, nobody_is_relayed

PEERS_MAX: Final = 32768
"""Twice the limit on a run's members. Beyond it, the longest-silent peers are forgotten, so non-members cannot fill the table."""
_RELAYED_SILENCES: Final = 4
"""A relayed connection breaks with its relay, and for each attempt at hole punching. Waiting for the
next one costs less than removing the member and admitting it again."""


class FailureDetector:
    """The time of each peer's last message.

    Args:
      silence_s: A peer that is silent for this long is suspected.
      backlog_s: Unless its messages may still be waiting behind its tensors.
    """

    __slots__ = (
        "_down",
        "_heard_s",
        "_looked_s",
        "_pace",
        "_relayed",
        "backlog_s",
        "is_relayed",
        "silence_s",
    )

    def __init__(
        self, silence_s: float, is_relayed: IsRelayed = nobody_is_relayed, backlog_s: float = 0.0
    ) -> None:
        self.is_relayed = is_relayed
        self._relayed: set[PeerID] = set()
        """The peers that were relayed at the time of their last message."""
        self.silence_s = silence_s
        self.backlog_s = backlog_s
        self._pace = 1
        self._heard_s: dict[PeerID, float] = {}
        self._down: set[PeerID] = set()
        self._looked_s: float | None = None

    @property
    def pace(self) -> int:
        """The factor by which the heartbeat interval is stretched."""
        return self._pace

    def set_pace(self, now_s: float, pace: int) -> None:
        """Expect messages `pace` times less often. Returning to a faster pace restarts all timers."""
        if pace < self._pace:
            self._heard_s = dict.fromkeys(self._heard_s, now_s)
        self._pace = pace

    def heard(self, now_s: float, peer: PeerID) -> None:
        self._heard_s.pop(peer, None)  # reinserted as the newest entry
        self._heard_s[peer] = now_s
        self._down.discard(peer)
        if self.is_relayed(peer):
            self._relayed.add(peer)
        else:
            self._relayed.discard(peer)
        if len(self._heard_s) > PEERS_MAX:
            self.forget(next(iter(self._heard_s)))

    def down(self, peer: PeerID) -> None:
        """Suspect a peer that the transport lost and could not reach again, until its next message."""
        if peer in self._heard_s and peer not in self._relayed:
            self._down.add(peer)

    def __len__(self) -> int:
        return len(self._heard_s)

    def watch(self, now_s: float, peers: Iterable[PeerID]) -> None:
        """Start the timers of peers that have sent nothing yet."""
        for peer in peers:
            self._heard_s.setdefault(peer, now_s)

    def forget(self, peer: PeerID) -> None:
        self._heard_s.pop(peer, None)
        self._relayed.discard(peer)
        self._down.discard(peer)

    def look(self, now_s: float) -> None:
        """Restart all timers if this node itself has paused, as on a suspended machine."""
        if self._looked_s is not None and now_s - self._looked_s > self.silence_s * self._pace:
            self._heard_s = dict.fromkeys(self._heard_s, now_s)
        self._looked_s = now_s

    def suspects(self, now_s: float, peer: PeerID) -> bool:
        heard_s = self._heard_s.get(peer)
        silences = max(self._pace, _RELAYED_SILENCES) if peer in self._relayed else self._pace
        return peer in self._down or (
            heard_s is not None and now_s - heard_s > max(self.silence_s * silences, self.backlog_s)
        )

    def silence(self, now_s: float, peer: PeerID) -> float:
        """Return the seconds since a peer's last message, or 0 if it is not watched."""
        return now_s - self._heard_s.get(peer, now_s)
