"""How a peer in reserve finds the active peers, which are few among many.

It polls all peers in turn, a few at a time, to notice that the run has ended or stands still. Before
it fetches a state, it asks in random order until it has a full sample of active peers. It then follows
their majority, and not whoever woke it.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Final

from murmura.protocols.collective.events import AskStatus
from murmura.protocols.collective.progress import ANSWERS_WAIT_S, ASKED_MAX, CHECK_S
from murmura.protocols.ids import PeerID

_ASKED_AT_ONCE: Final = 2 * ASKED_MAX


def polls_apart_s(peers: int) -> float:
    """Return how much longer than `CHECK_S` it may take until the same peer is polled again."""
    return 2 * CHECK_S * (peers // ASKED_MAX)


class Census:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.active: set[PeerID] = set()
        """The peers that reported a step: members of the group, and holders of the final model."""
        self.holders: set[PeerID] = set()
        """The peers that reported a state, whether or not they train."""
        self._unpolled: list[PeerID] = []
        self._unasked: list[PeerID] | None = None
        """None except during a census."""
        self._unanswered: set[PeerID] = set()
        self._is_wanted = False
        self._poll_at_s = self._allowed_at_s = self._timeout_at_s = 0.0

    @property
    def wake_at_s(self) -> float:
        if self._unasked is not None:
            return self._timeout_at_s
        return min(self._poll_at_s, self._allowed_at_s if self._is_wanted else math.inf)

    def want(self) -> None:
        """Others can cause this, so a census follows the last one by `CHECK_S` at least."""
        self._is_wanted = True

    def answered(self, peer: PeerID, *, is_active: bool, has_state: bool = False) -> None:
        if peer in self._unanswered and has_state:
            self.holders.add(peer)
        if peer in self._unanswered and is_active:
            self.active.add(peer)
        self._unanswered.discard(peer)

    def questions(self, now_s: float, peers: Sequence[PeerID]) -> list[AskStatus]:
        if self._unasked is None and self._is_wanted and now_s >= self._allowed_at_s:
            self.active = set()
            self._unasked = self._rng.sample(peers, len(peers))
            self.holders = set()
        if self._unasked is None and now_s >= self._poll_at_s:
            self._poll_at_s = now_s + CHECK_S
            return list(map(AskStatus, self._next_polled(peers)))
        if self._unasked is None or self._waits(now_s):
            return []
        asked = self._unasked[:_ASKED_AT_ONCE]
        self._unasked = self._unasked[_ASKED_AT_ONCE:]
        self._unanswered = set(asked)
        self._timeout_at_s = now_s + ANSWERS_WAIT_S
        return list(map(AskStatus, asked))

    def concludes(self, now_s: float) -> bool:
        """Return True once for each census, when the sample is full or all peers were asked."""
        if self._unasked is None or self._waits(now_s):
            return False
        if self._unasked and len(self.active) < ASKED_MAX:
            return False
        self._unasked = None
        self._unanswered = set()
        self._is_wanted = False
        self._allowed_at_s = now_s + CHECK_S
        return True

    def _next_polled(self, peers: Sequence[PeerID]) -> list[PeerID]:
        if len(self._unpolled) < ASKED_MAX:
            others = [peer for peer in peers if peer not in self._unpolled]
            self._unpolled += self._rng.sample(others, len(others))
        polled = self._unpolled[:ASKED_MAX]
        self._unpolled = self._unpolled[ASKED_MAX:]
        return polled

    def _waits(self, now_s: float) -> bool:
        return bool(self._unanswered) and now_s < self._timeout_at_s
