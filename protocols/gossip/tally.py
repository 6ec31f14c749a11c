"""Counts the team's work from our own samples and the members' unverified claims.

- A member's work counts only while its models pass our tests.
- No member counts for more than `FASTER_MAX` times the work of all others together, except the
  run's owner, who could shorten the run anyway.
- Our own work always counts, so no claim can stall the run.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import Final

from murmura.protocols.gossip.roster import Roster
from murmura.protocols.ids import PeerID

FASTER_MAX: Final = 4
_CLAIM_SHARE_MAX: Final = 1 / 8
"""Of the run: the most in one report, and the most that a member can save up."""
_UNSEEN_SHARE_MAX: Final = 1 / 4
"""Of the run: the most that a neighbour is credited with between two of its models."""
_SLACK_SHARE: Final = 0.01
_RECENT_CHUNKS: Final = 8
"""Per member: the period over which speeds are compared."""


@dataclass(slots=True)
class _Account:
    allowance: float
    recent: float
    unseen: float = 0.0


class Tally:
    """All amounts are samples. Members report about once per `chunk`."""

    def __init__(self, roster: Roster, *, total: int, chunk: int) -> None:
        self._roster = roster
        self._total = total
        self._chunk = chunk
        self.position = 0
        self.accepted: Counter[PeerID] = Counter()
        """Work that the shell has yet to record as contributions."""
        self._accounts: dict[PeerID, _Account] = {}
        self._recent = float(_RECENT_CHUNKS * chunk)

    @property
    def slack(self) -> int:
        """By how much honest members' counts differ, because reports take time."""
        return int(_SLACK_SHARE * self._total) + self._chunk * len(self._roster.live)

    @property
    def effective_members(self) -> float:
        """The number of equally fast members that would share the work as evenly."""
        others = [self._account(peer).recent for peer in self._roster.trusted]
        each = self._roster.represented
        squares = self._recent**2 + each * sum(work**2 for work in others)
        return (self._recent + each * sum(others)) ** 2 / squares

    def weight(self, peer: PeerID) -> float:
        """Return the weight of a member's model, relative to ours. A slow member's is staler."""
        account = self._accounts.get(peer)
        return math.sqrt(account.recent / self._recent) if account else 1.0

    def reach(self, position: float) -> None:
        self.position = min(self._total, max(self.position, round(position)))

    def trained(self, samples: int) -> None:
        self._record(self._roster.own, samples)
        self._recent += samples
        self.reach(self.position + samples)

    def claimed(self, peer: PeerID, samples: int, *, position: int, is_neighbour: bool) -> None:
        """Count what is credible of a member's new samples, and of its lead over our count."""
        account = self._account(peer)
        limit = self._claim_max
        is_unseen = is_neighbour and account.unseen > max(limit, _UNSEEN_SHARE_MAX * self._total)
        if samples > limit or is_unseen or not self._roster.trusts(peer):
            account.allowance = 0.0
            return
        if peer == self._roster.owner():  # but not for its lead, which would hide a stale model
            account.allowance += samples
        credit = self._spend(account, samples)
        self._record(peer, credit)
        account.recent += credit
        if position >= self.position - 2 * self.slack:  # otherwise it repeats the schedule
            self.reach(self.position + credit * self._roster.represented)
        lead = position - self.position
        if position < self._total:
            self.reach(self.position + self._spend(account, lead - self.slack))
        elif lead <= 2 * self.slack:
            self.reach(position)

    def averaged(self, peer: PeerID) -> None:
        """Note that a member's work has reached our model."""
        if account := self._accounts.get(peer):
            account.unseen = 0.0

    def forget_departed(self) -> None:
        self._accounts = {p: a for p, a in self._accounts.items() if p in self._roster.peers}

    @property
    def _claim_max(self) -> float:
        return max(2 * self._chunk, _CLAIM_SHARE_MAX * self._total)

    def _account(self, peer: PeerID) -> _Account:
        return self._accounts.setdefault(peer, _Account(2 * self._chunk, self._recent))

    def _spend(self, account: _Account, samples: int) -> int:
        granted = max(0, min(samples, int(account.allowance)))
        account.allowance -= granted
        account.unseen += granted
        return granted

    def _record(self, worker: PeerID, samples: int) -> None:
        self.accepted[worker] += samples
        period = _RECENT_CHUNKS * self._chunk * (len(self._roster.live) + 1)
        kept = math.exp(-samples / period)
        self._recent = max(1.0, kept * self._recent)
        for peer, account in self._accounts.items():
            account.recent *= kept
            if peer != worker:
                account.allowance = min(self._claim_max, account.allowance + FASTER_MAX * samples)
