"""When a peer gives up speed so that the defences see everything.

A resumed exchange keeps values of a member that has left, and cannot be blamed for them. A slow
member without a shard sees no updates, and cannot blame anybody. Therefore:

- A member's values are kept only if it has not left another recent exchange.
- After a rejected mean, exchanges restart instead of resuming, and slow members take a whole shard.

So attackers that leave on purpose spoil at most one round in `ROUNDS`, however many they are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import Final

from murmura.protocols.ids import PeerID

ROUNDS: Final = 16


class DepartureHistory:
    """One peer's memory of departures and suspect means under one key."""

    def __init__(self) -> None:
        self._departed: deque[Collection[PeerID]] = deque(maxlen=ROUNDS)
        self._strict_rounds = 0

    @property
    def is_strict(self) -> bool:
        return self._strict_rounds > 0

    def doubts(self, peer: PeerID) -> bool:
        """Tell whether an exchange must restart if this member leaves it."""
        return self.is_strict or any(peer in departed for departed in self._departed)

    def finished(self, departed: Collection[PeerID]) -> None:
        """Record a round, and the members that left values in its mean."""
        self._departed.append(departed)
        self._strict_rounds = max(0, self._strict_rounds - 1)

    def suspect_mean(self) -> None:
        self._strict_rounds = ROUNDS
