"""Members with whom we could not exchange, round after round: it may be they, we, or the line between us, and nobody can tell.

Each such round costs everybody the time until one of the two is left out. So after `FAILURES` in a row both say so at the begin
of the next rounds, and one of them is left out at once, drawn anew each time: whoever holds up another one on purpose is out as
often as it. After some rounds, twice as many each time, they try again.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID

FAILURES: Final = 2
"""One may be a hiccup."""
APART_MAX: Final = 64
"""Rounds."""
KNOWN_MAX: Final = 256


@dataclass(slots=True)
class _Quarrel:
    failures: int = 0
    apart: int = 0
    """Rounds left in which we do not try."""


class Quarrels:
    """One peer's."""

    def __init__(self) -> None:
        self._known: dict[PeerID, _Quarrel] = {}

    def __len__(self) -> int:
        return len(self._known)

    @property
    def apart(self) -> frozenset[PeerID]:
        """With whom we do not try to exchange in the next round."""
        return frozenset(peer for peer, quarrel in self._known.items() if quarrel.apart)

    def learn(self, exchanged: Collection[PeerID], troubled: Collection[PeerID]) -> None:
        """Take how a round went.

        Args:
          exchanged: members whose vectors were averaged with ours.
          troubled: members that we missed something from, or that say so of us.
        """
        for peer in exchanged:
            self._known.pop(peer, None)
        for peer in sorted(troubled):
            quarrel = self._known.pop(peer, None) or _Quarrel()
            self._known[peer] = quarrel
            if quarrel.apart:
                quarrel.apart -= 1
                continue
            quarrel.failures += 1
            if quarrel.failures >= FAILURES:
                quarrel.apart = min(1 << (quarrel.failures - 1), APART_MAX)
        while len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]

    def try_again(self) -> None:
        """Too few were left for a round: it is better to try."""
        for quarrel in self._known.values():
            quarrel.apart = 0
