"""Leader election when the current leader is silent. A false suspicion costs time, but Paxos promises keep it safe."""

from __future__ import annotations

import random
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.members.failure_detector import FailureDetector
from murmura.protocols.pipeline.messages import Promise
from murmura.protocols.pipeline.view import Ballot, Record, View

_RANKS: Final = 8
"""Candidates beyond this rank share one delay, and only random jitter separates them."""


class Candidacy:
    """One member's attempts to become the leader for record n + 1. Each record has a new one."""

    __slots__ = (
        "_detector",
        "_me",
        "_promises",
        "_rng",
        "_round_seen",
        "_settings",
        "ballot",
        "stand_at_s",
    )

    def __init__(
        self, me: PeerID, settings: LedgerSettings, detector: FailureDetector, rng: random.Random
    ) -> None:
        self._me = me
        self._settings = settings
        self._detector = detector
        self._rng = rng
        self._round_seen = 0
        self._promises: dict[PeerID, Promise] = {}
        self.ballot: Ballot | None = None
        """The ballot of this member's election in progress, or None."""
        self.stand_at_s: float | None = None

    def saw(self, ballot: Ballot) -> None:
        """Record a round that is in use, so that the next ballot is higher."""
        self._round_seen = max(self._round_seen, ballot.round)

    def withdraw(self) -> None:
        """Withdraw, because another candidate or leader has a higher ballot."""
        self.ballot = None

    def calm(self) -> None:
        """Cancel the pending candidacy, because the leader has responded."""
        self.stand_at_s = None

    def retry_later(self, now_s: float) -> None:
        """Retry after a random delay, so that two candidates do not outbid each other forever."""
        self.ballot = None
        self.stand_at_s = now_s + self._settings.silence_s * (1 + self._rng.random())

    def is_due(self, now_s: float, leader: PeerID, view: View) -> bool:
        """Return whether to start an election: `leader` is suspected, and this member's delay has passed."""
        if leader != self._me and not self._detector.suspects(now_s, leader):
            self.stand_at_s = None
            return False
        if self.stand_at_s is None:
            self.stand_at_s = now_s + self._turn_s(now_s, leader, view)
        return now_s >= self.stand_at_s

    def _turn_s(self, now_s: float, leader: PeerID, view: View) -> float:
        """Return this member's delay. It grows with its rank, so the smallest live PeerID tries first."""
        alive = [
            member.peer
            for member in view.members
            if member.peer == self._me
            or (member.peer != leader and not self._detector.suspects(now_s, member.peer))
        ]
        turns = min(alive.index(self._me), _RANKS) + 0.1 * self._rng.random()
        return self._settings.heartbeat_s * turns

    def stand(self, now_s: float, promised: Ballot) -> Ballot:
        """Start an election in the next round, and return its ballot."""
        self.saw(promised)
        self.retry_later(now_s)
        self._round_seen += 1
        self.ballot = Ballot(self._round_seen, self._me)
        self._promises = {}
        return self.ballot

    def promised(self, peer: PeerID, promise: Promise, view: View) -> dict[PeerID, Promise] | None:
        """Record a promise for the current ballot. Return all promises once, when they form a quorum."""
        self._promises[peer] = promise
        if not view.is_quorum(self._promises.keys()):
            return None
        promises = self._promises
        self._promises = {}
        self.ballot = self.stand_at_s = None
        return promises

    def has_promised(self, peer: PeerID) -> bool:
        return peer in self._promises

    def missing(self, view: View) -> int:
        """Return the number of members that have not promised."""
        return len(view) - len(self._promises)


def inherited(promises: dict[PeerID, Promise]) -> Record | None:
    """Return the record that a new leader must propose: the one accepted under the highest ballot, if any was."""
    best: Promise | None = None
    for promise in promises.values():
        if promise.accepted_at is None:
            continue
        if best is None or best.accepted_at is None or promise.accepted_at > best.accepted_at:
            best = promise
    return best.accepted if best is not None else None
