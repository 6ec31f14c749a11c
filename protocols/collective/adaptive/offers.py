"""The speeds that peers in reserve claim, under the service `seats`."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection
from typing import Final

from murmura.protocols.collective.events import AskSpeed, SpeedOffered
from murmura.protocols.ids import PeerID

OFFER_S: Final = 600.0
"""How long an answer stands before its peer is asked again."""
_CANDIDATES_MAX: Final = 8


class Offers:
    def __init__(self) -> None:
        self._candidates: list[PeerID] = []
        self._asked_s: dict[PeerID, float] = {}
        self._sample_s: dict[PeerID, float] = {}

    def draw(self, reserve: Collection[PeerID], lineage_hash: bytes) -> None:
        """Choose a round's candidates, which are the same at every member.

        They are at most half of the reserve, so that no single claim can win every round.
        """
        order = sorted(reserve, key=lambda peer: hashlib.blake2b(lineage_hash + peer).digest())
        self._candidates = order[: min(_CANDIDATES_MAX, math.ceil(len(order) / 2))]
        self._asked_s = {peer: at_s for peer, at_s in self._asked_s.items() if peer in reserve}
        self._sample_s = {peer: s for peer, s in self._sample_s.items() if peer in reserve}

    def questions(self, now_s: float) -> list[AskSpeed]:
        due = [p for p in self._candidates if now_s >= self._asked_s.get(p, -math.inf) + OFFER_S]
        self._asked_s |= dict.fromkeys(due, now_s)
        return list(map(AskSpeed, due))

    def answered(self, event: SpeedOffered) -> None:
        if event.peer in self._asked_s:
            self._sample_s[event.peer] = event.sample_s

    def fastest(self, speed_min: float) -> PeerID | None:
        """Return the best candidate that claims at least this many samples per second."""
        fast = (p for p in self._candidates if 0 < self._sample_s.get(p, 0.0) * speed_min <= 1)
        return min(fast, key=self._sample_s.__getitem__, default=None)
