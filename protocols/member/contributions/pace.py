"""Each member's total work and recent speed, from successive tables of the ledger. No clock and no I/O.

It informs only the status. The ledger's sum of accepted and unconfirmed work can dip when a report
corrects it, so a total is the highest sum so far.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.report import Entry

WINDOW_S: Final = 300.0
_INTERVAL_MIN_S: Final = 3.0
_INTERVALS_MIN: Final = 3
"""These are kept however long they are, since a round may outlast the window."""
_IDLE_MIN_S: Final = 90.0
"""A node that learns of a member's work from reports does so about once a minute."""


class _Gain(NamedTuple):
    seconds: float
    samples: float


@dataclass(slots=True)
class _Member:
    total: float
    gained: tuple[float, float] | None = None
    """The time and the total at the end of the last gain."""
    gains: deque[_Gain] = field(default_factory=deque)

    def observe(self, now_s: float, total: float) -> None:
        if total <= self.total:
            return
        self.total = total
        if self.gained is not None and not self.is_idle(now_s):
            then_s, before = self.gained
            if now_s < then_s + _INTERVAL_MIN_S:
                return
            gains = self.gains
            gains.append(_Gain(now_s - then_s, total - before))
            while len(gains) > _INTERVALS_MIN and sum(g.seconds for g in gains) > WINDOW_S:
                gains.popleft()
        else:
            self.gains.clear()
        self.gained = now_s, total

    def is_idle(self, now_s: float) -> bool:
        if self.gained is None or not self.gains:
            return False
        longest_s = max(gain.seconds for gain in self.gains)
        return now_s > self.gained[0] + max(_IDLE_MIN_S, 3 * longest_s)


class Pace:
    def __init__(self) -> None:
        self._members: dict[PeerID, _Member] = {}

    def observe(self, now_s: float, entries: Iterable[Entry]) -> None:
        for entry in entries:
            total = entry.samples + entry.unconfirmed
            if entry.peer in self._members:
                self._members[entry.peer].observe(now_s, total)
            else:
                self._members[entry.peer] = _Member(total)

    def total(self, peer: PeerID) -> float:
        return its.total if (its := self._members.get(peer)) else 0.0

    def is_idle(self, now_s: float, peer: PeerID) -> bool:
        """Tell whether the member's work has stopped arriving."""
        return peer in self._members and self._members[peer].is_idle(now_s)

    def speed(self, peer: PeerID) -> float | None:
        """Return the samples per second at which the member last worked, once that is known."""
        its = self._members.get(peer)
        gains = sorted(its.gains if its else (), key=lambda gain: gain.samples / gain.seconds)
        steady = gains[:-1]  # the fastest may include earlier work, from a member's report
        return sum(g.samples for g in steady) / sum(g.seconds for g in steady) if steady else None
