"""The members with which a peer exchanges reports, and what they last reported."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from murmura.protocols.gossip.messages import MemberProgress
from murmura.protocols.gossip.topology import Topology
from murmura.protocols.ids import PeerID

REPORT_EVERY_S: Final = 5.0
_SILENT_S: Final = 6 * REPORT_EVERY_S
_DOUBT_PER_REFUSAL: Final = 2
_DOUBT_MAX: Final = 16


@dataclass(slots=True)
class Member:
    report: MemberProgress
    heard_s: float
    advanced_s: float
    """When its position last rose."""


class Roster:
    """Covers all members of a run of up to 65, and a random 64 of a larger one."""

    def __init__(
        self, own: PeerID, *, seed: int, owner: Callable[[], PeerID | None] = lambda: None
    ) -> None:
        self.own = own
        self.owner = owner
        self._topology = Topology("full", degree=0, seed=seed)
        self._contacts: frozenset[PeerID] = frozenset()
        self.peers: tuple[PeerID, ...] = ()
        self.rank = 0
        """Our index among all members."""
        self.live: dict[PeerID, Member] = {}
        self._doubt: dict[PeerID, int] = {}

    @property
    def size(self) -> int:
        """The number of all listed members, including us."""
        return len(self._contacts) + 1

    @property
    def represented(self) -> float:
        """How many members each of `peers` stands for."""
        return len(self._contacts) / len(self.peers) if self.peers else 1.0

    @property
    def trusted(self) -> dict[PeerID, Member]:
        return {peer: member for peer, member in self.live.items() if self.trusts(peer)}

    @property
    def median_position(self) -> int:
        """The position that more than half of the others have reached."""
        return statistics.median_low([m.report.position for m in self.live.values()] or [0])

    def found(self, contacts: Collection[PeerID]) -> bool:
        """Take the result of a DHT lookup, and return whether it is news."""
        others = frozenset(contacts) - {self.own}
        if others == self._contacts:
            return False
        self._contacts = others
        self.peers = tuple(sorted(self._topology.neighbours(self.own, others)))
        self.rank = sum(peer < self.own for peer in others)
        self.live = {peer: member for peer, member in self.live.items() if peer in self.peers}
        self._doubt = {peer: doubt for peer, doubt in self._doubt.items() if peer in others}
        return True

    def hear(self, now_s: float, peer: PeerID, report: MemberProgress) -> int | None:
        """Return the samples that a member claims since its last report; None if this one is old."""
        member = self.live.get(peer)
        if member is None or report.epoch > member.report.epoch:
            self.live[peer] = Member(report, now_s, now_s)
            return 0
        last = member.report
        if (report.epoch, report.sequence) <= (last.epoch, last.sequence):
            return None
        advanced_s = now_s if report.position > last.position else member.advanced_s
        self.live[peer] = Member(report, now_s, advanced_s)
        return max(0, report.samples - last.samples)

    def forget_silent(self, now_s: float) -> None:
        self.live = {p: m for p, m in self.live.items() if now_s < m.heard_s + _SILENT_S}

    def judge(self, peer: PeerID, *, is_sound: bool) -> None:
        """Note the verdict on a member's model. Trust returns more slowly than it is lost."""
        if peer in self._contacts:
            doubt = self._doubt.get(peer, 0) + (-1 if is_sound else _DOUBT_PER_REFUSAL)
            self._doubt[peer] = min(max(0, doubt), _DOUBT_MAX)

    def trusts(self, peer: PeerID) -> bool:
        return self._doubt.get(peer, 0) < _DOUBT_PER_REFUSAL
