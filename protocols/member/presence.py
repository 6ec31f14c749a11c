"""Which members are present, and what they report about themselves. No clock and no I/O.

A mode keeps a silent member for minutes, because dropping it is costly. An operator wants to know
at once. This table therefore informs only the status; no decision about training depends on it.

Invariant: reports pass only between members. A handshake proves the membership of the caller, but
not of the callee, and any peer can connect. A node therefore sends a new peer an empty update, and
sends its report only after that peer has called it. Replies carry nothing. An empty update also asks
for the callee's report, which a node that has restarted no longer has.

Reports are sent when they change, and members are pinged in turn, so the traffic of a steady run
does not grow with its size.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import Validation
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.member.names import MachineName
from murmura.protocols.member.pausing import Hours
from murmura.protocols.schema import Range, Size

SERVICE: Final = "presence"
DETAILS_SERVICE: Final = "details"
PROBLEM_MAX: Final = 300
DATA_NAME_MAX: Final = 255
PEERS_MAX: Final = 256
PING_EVERY_S: Final = 6.0
DETAILS_EVERY_S: Final = 600.0
REWORD_S: Final = 60.0
"""The interval between reports that differ only in a problem's text, which may count seconds."""
ABSENT_S: Final = 600.0
"""How long an absent peer is remembered. The records by which modes list it expire sooner."""
_RETRY_MAX_S: Final = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SelfReport:
    name: MachineName = ""
    state: Annotated[str, Size(0, 32)] = ""
    """A LifecycleState. `left` means for good, by `murmura leave`."""
    problem: Annotated[str, Size(0, PROBLEM_MAX)] = ""
    resumes_unix_s: Annotated[int, Range(0, 1 << 40)] | None = None
    """When its pause ends, to the nearest minute, if that is known."""


@dataclass(frozen=True, slots=True)
class Update:
    """The request of the `presence` service."""

    report: SelfReport | None = None


@dataclass(frozen=True, slots=True)
class DetailsRequest:
    """Asks a member for its `Details`. Earlier releases would refuse a further key in a report."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Details:
    hours: Annotated[tuple[Hours, ...], Size(0, 16)] = ()
    """When the member trains, in UTC; empty for any time."""
    validation: Validation | None = None
    """Its latest one, if all members validate one model on the same data."""
    data_name: Annotated[str, Size(0, DATA_NAME_MAX)] = ""
    """The name of its operator's copy, if it lets members download that."""


@dataclass(slots=True)
class _Peer:
    is_member: bool = False
    report: SelfReport | None = None
    disconnected_s: float | None = None
    is_silent: bool = False
    pinged_s: float = -math.inf
    asked_s: float = -math.inf
    """When it was last asked for its details."""
    validation: Validation | None = None
    sent: Update | None = None
    """The last update, unless it has failed or the peer has lost it."""
    sent_s: float = -math.inf
    is_sending: bool = False
    retry_s: float = 0.0

    @property
    def has_left(self) -> bool:
        return self.report is not None and self.report.state == LifecycleState.LEFT

    @property
    def is_present(self) -> bool:
        return self.disconnected_s is None and not (self.is_silent or self.has_left)

    def is_due(self, now_s: float, update: Update) -> bool:
        if self.is_sending or self.disconnected_s is not None or update == self.sent:
            return False
        old = self.sent.report if self.sent else None
        new = update.report
        if old and new and old.problem and new.problem and replace(old, problem=new.problem) == new:
            return now_s >= self.sent_s + REWORD_S
        return now_s >= self.sent_s + self.retry_s


class PresenceTable:
    """One node's knowledge of the peers that are or were connected to it."""

    def __init__(self) -> None:
        self._peers: dict[PeerID, _Peer] = {}

    @property
    def reports(self) -> dict[PeerID, SelfReport]:
        """The reports of the members that are present."""
        return {p: its.report for p, its in self._peers.items() if its.report and its.is_present}

    @property
    def absent(self) -> list[PeerID]:
        return [peer for peer, its in self._peers.items() if not its.is_present]

    @property
    def left(self) -> list[PeerID]:
        return [peer for peer, its in self._peers.items() if its.has_left]

    @property
    def responding(self) -> int:
        return sum(its.is_present for its in self._peers.values())

    @property
    def is_alone(self) -> bool:
        return all(its.disconnected_s is not None for its in self._peers.values())

    @property
    def others_left(self) -> bool:
        """Whether there were other members, and all of them have left for good."""
        members = [its for its in self._peers.values() if its.is_member]
        return bool(members) and all(its.has_left for its in members)

    @property
    def is_sending(self) -> bool:
        """Whether an update to a member that is present is in flight."""
        return any(p.is_sending and p.is_member and p.is_present for p in self._peers.values())

    def connected(self, now_s: float, peers: Collection[PeerID]) -> None:
        """Record the current connections. A node that is alone remembers how it came to be."""
        for peer, its in list(self._peers.items()):
            if peer in peers:
                its.disconnected_s = None
            elif its.disconnected_s is None:
                its.disconnected_s = now_s
                its.sent = None
            elif peers and now_s >= its.disconnected_s + ABSENT_S:
                del self._peers[peer]
        for peer in sorted(peers):
            if peer not in self._peers and len(self._peers) < PEERS_MAX:
                self._peers[peer] = _Peer()

    def received(self, peer: PeerID, update: Update) -> None:
        """Record an update from a peer that has proved its membership."""
        if peer not in self._peers and len(self._peers) >= PEERS_MAX:
            spare = (p for p, its in self._peers.items() if not (its.is_member and its.is_present))
            if (dropped := next(spare, None)) is None:
                return
            del self._peers[dropped]
        its = self._peers.setdefault(peer, _Peer())
        its.is_member = True
        if (its.report and its.report.state) != (update.report and update.report.state):
            its.asked_s = -math.inf
        its.report = update.report
        its.disconnected_s = None
        its.is_silent = False
        its.retry_s = 0.0
        if update.report is None:
            its.sent = None

    def take_updates(self, now_s: float, own: SelfReport) -> dict[PeerID, Update]:
        """Return the updates to send. A peer gets no other until `sent`, so they arrive in order."""
        due = {}
        for peer, its in self._peers.items():
            update = Update(own if its.is_member else None)
            if its.is_due(now_s, update):
                due[peer] = its.sent = update
                its.sent_s = now_s
                its.is_sending = True
        return due

    def sent(self, peer: PeerID, *, arrived: bool) -> None:
        """Record the end of a call. Retries back off."""
        if (its := self._peers.get(peer)) is not None:
            its.is_sending = False
            its.sent = its.sent if arrived else None
            its.retry_s = 0.0 if arrived else min(_RETRY_MAX_S, max(1.0, 4 * its.retry_s))

    def take_ping(self, now_s: float) -> PeerID | None:
        """Return the member to ping. A machine that loses power does not close its connections."""
        due = {
            peer: its.pinged_s
            for peer, its in self._peers.items()
            if its.is_member and its.disconnected_s is None and now_s >= its.pinged_s + PING_EVERY_S
        }
        if (peer := min(due, key=due.__getitem__, default=None)) is not None:
            self._peers[peer].pinged_s = now_s
        return peer

    def take_question(self, now_s: float) -> PeerID | None:
        """Return the member to ask for its details: after its state has changed, and now and then."""
        peer = min(self.reports, key=lambda peer: self._peers[peer].asked_s, default=None)
        if peer is None or now_s < self._peers[peer].asked_s + DETAILS_EVERY_S:
            return None
        self._peers[peer].asked_s = now_s
        return peer

    def answered(self, peer: PeerID, details: Details) -> None:
        if (its := self._peers.get(peer)) is not None:
            its.validation = details.validation

    def validation_until(self, step: int) -> Validation | None:
        """Return the latest validation that a member has reported for this step or an earlier one."""
        reported = (its.validation for its in self._peers.values())
        usable = (each for each in reported if each and each.step <= step)
        return max(usable, key=lambda each: each.step, default=None)

    def pinged(self, peer: PeerID, *, answered: bool) -> None:
        if (its := self._peers.get(peer)) is not None:
            its.is_silent = not answered
