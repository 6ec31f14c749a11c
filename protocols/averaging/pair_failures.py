"""Repeated pair failures, for which either peer or their link may be at fault.

Each failure delays the whole group until one of the pair is left out. After `FAILURES` in a row,
both therefore report Trouble as soon as a round starts, and a random one is left out at once. A
peer that stalls another on purpose is left out as often as its victim. The pair retries with
exponential backoff.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID

FAILURES: Final = 2
"""A single failure may be transient."""
APART_MAX: Final = 64
"""The longest backoff, in rounds."""
KNOWN_MAX: Final = 256


@dataclass(slots=True)
class _Failures:
    count: int = 0
    apart: int = 0
    """The remaining rounds of the backoff."""


class PairFailures:
    """One peer's failures with each other peer."""

    def __init__(self) -> None:
        self._known: dict[PeerID, _Failures] = {}

    def __len__(self) -> int:
        return len(self._known)

    @property
    def apart(self) -> frozenset[PeerID]:
        """The peers to avoid in the next round."""
        return frozenset(peer for peer, record in self._known.items() if record.apart)

    def learn(self, exchanged: Collection[PeerID], troubled: Collection[PeerID]) -> None:
        """Record the outcome of a round.

        Args:
          exchanged: members whose vectors were averaged with ours.
          troubled: members that we accused, or that accused us.
        """
        for peer in exchanged:
            self._known.pop(peer, None)
        for peer in sorted(troubled):
            record = self._known.pop(peer, None) or _Failures()
            self._known[peer] = record
            if record.apart:
                record.apart -= 1
                continue
            record.count += 1
            if record.count >= FAILURES:
                record.apart = min(1 << (record.count - 1), APART_MAX)
        while len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]

    def try_again(self) -> None:
        """End all backoffs, because a round was aborted and may have lacked members."""
        for record in self._known.values():
            record.apart = 0
