"""Members with which this peer does not exchange for a while, because it could not audit them.

Withholding an input cannot be proven to others and looks like a restart, so it never leads to a
ban. The first suspension is short and repeated ones grow quickly.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID

FIRST_ROUNDS: Final = 8
GROWTH: Final = 4
ROUNDS_MAX: Final = 2048
FORGIVEN_ROUNDS: Final = 512
"""This long after a suspension ends, the next one counts as the first again."""
RECHECKS: Final = 4
"""Exchanges in which a member that returns is checked, whatever the draw."""
KNOWN_MAX: Final = 256


@dataclass(slots=True)
class _Suspension:
    rounds: int
    last_round: int
    rechecks: int = RECHECKS


class Suspensions:
    """One peer's suspensions. Failed rounds count too, so one that prevents rounds still ends."""

    def __init__(self) -> None:
        self._round = 0
        self._known: dict[PeerID, _Suspension] = {}

    def __contains__(self, peer: PeerID) -> bool:
        known = self._known.get(peer)
        return known is not None and self._round <= known.last_round

    def next_round(self) -> None:
        self._round += 1

    def suspend(self, peer: PeerID) -> None:
        """Start a suspension, unless one is in force: one outage can fail several checks."""
        if peer in self:
            return
        rounds = FIRST_ROUNDS
        last = self._known.pop(peer, None)
        if last is not None and self._round <= last.last_round + FORGIVEN_ROUNDS:
            rounds = min(GROWTH * last.rounds, ROUNDS_MAX)
        self._known[peer] = _Suspension(rounds, self._round + rounds)
        if len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]

    def take_recheck(self, peer: PeerID) -> bool:
        """Return whether a member has just returned and is due for a check, and count that check."""
        known = self._known.get(peer)
        if known is None or peer in self or not known.rechecks:
            return False
        known.rechecks -= 1
        return True
