"""How finished members come to hold one model, without a leader whose loss could block them.

Each proposes its own last average, and reports the hash of the model that it holds. Models are ranked
by their holders. A peer takes another model on these terms:

| The other model | It must be |
|---|---|
| is held by a majority | finite |
| ranks higher | near ours, and as good on our data |
| ranks higher, and the dispute lasts | nearly as good |
| is confirmed by two members, unlike ours, and the dispute lasts | nearly as good |
| has as many holders as ours, and the dispute lasts twice as long | better |
| is final, although we still train | better, even after a tenth more training |

A peer *settles* once no change is in sight. Its model is *confirmed* once another member holds it too.
A peer that has confirmed its model, or knows that two others have, yields only to one that two members
have confirmed. The rules never stop applying, so members that return or were cut off converge in the
same way.
"""

from __future__ import annotations

import enum
import math
from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from murmura.protocols.gossip.events import FetchFinal, FinalFetched
from murmura.protocols.gossip.messages import MemberProgress
from murmura.protocols.gossip.roster import Roster
from murmura.protocols.ids import PeerID

STRAGGLERS_S: Final = 10.0
_STABLE_S: Final = 2.0
"""Lets reports that are in flight overturn a majority."""
_TRIAL_STEPS_MIN: Final = 16
_TRIAL_SHARE: Final = 0.1


class Terms(enum.Enum):
    FINITE = enum.auto()
    NEAR = enum.auto()
    NEARLY_AS_GOOD = enum.auto()
    BETTER = enum.auto()

    def are_met(self, model: FinalFetched) -> bool:
        match self:
            case Terms.FINITE:
                return True
            case Terms.NEAR:
                return model.is_near and model.loss <= 1.02 * model.own_loss + 0.01
            case Terms.NEARLY_AS_GOOD:
                return model.loss <= 1.05 * model.own_loss + 0.05
            case Terms.BETTER:
                return model.loss < model.own_loss


@dataclass(slots=True)
class _Rival:
    """A member that holds another model than we do."""

    root: bytes
    since_s: float
    since_step: int
    refused: Terms | None = None
    retry_at_s: float = -math.inf


class Agreement:
    """One peer's choice of the final model.

    Args:
      patience_s: enough to download and test a model.
      confirmed: the model that we are going to propose was confirmed before a restart.
    """

    def __init__(self, roster: Roster, *, patience_s: float, confirmed: bool) -> None:
        self._roster = roster
        self._patience_s = patience_s
        self.root = b""
        self.settled = confirmed
        self.confirmed = confirmed
        self._proposed_s = math.inf
        self._majority_s = math.inf
        """Since when a majority has held our model."""
        self._rivals: dict[PeerID, _Rival] = {}
        self._holders: dict[bytes, dict[PeerID, MemberProgress]] = {}
        self._fetching: FetchFinal | None = None

    @property
    def dissenters(self) -> int:
        """The number of members that have settled on another model."""
        reports = (member.report for member in self._roster.live.values())
        return sum(report.settled and report.root != self.root for report in reports)

    @property
    def is_fetching(self) -> bool:
        return self._fetching is not None

    def hold(self, now_s: float, root: bytes) -> None:
        """Note the model that we now have."""
        if self.root:
            self.settled = self.confirmed = False
        else:  # a model that we refused during training is judged again
            self._rivals.clear()
        self.root = root
        self._proposed_s = min(self._proposed_s, now_s)
        self._majority_s = math.inf

    def decide(
        self, now_s: float, own: MemberProgress, *, step: int, may_confirm: bool
    ) -> FetchFinal | None:
        """Return the model to fetch next, or else settle if the time has come."""
        self._survey(now_s, own, step)
        if self._fetching is not None or self._awaits_proposals(now_s):
            return None
        self._fetching = self._wanted(now_s, step)
        if self.root and self._fetching is None:
            self.settled = self.settled or self._may_settle(now_s)
            self.confirmed |= self.settled and may_confirm and len(self._holders[self.root]) > 1
        return self._fetching

    def accepts(self, model: FinalFetched, step: int) -> bool:
        """Judge a model by the current terms, because members may have changed theirs meanwhile."""
        assert self._fetching is not None
        root = self._fetching.root
        rival = self._rivals.get(self._fetching.peer)
        if rival is None or rival.root != root or root not in self._holders:
            self.failed(model.now_s)
            return False
        terms = self._terms(model.now_s, rival, step)
        if terms is not None and terms.are_met(model):
            self._fetching = None
            return True
        for holder in self._holders[root]:
            self._rivals[holder].refused = terms if self.root else None
            self._rivals[holder].since_step = step  # during training, another trial begins
        self.failed(model.now_s)
        return False

    def failed(self, now_s: float) -> None:
        assert self._fetching is not None
        if rival := self._rivals.get(self._fetching.peer):
            rival.retry_at_s = now_s + self._patience_s
        self._fetching = None

    def _survey(self, now_s: float, own: MemberProgress, step: int) -> None:
        reports = {peer: member.report for peer, member in self._roster.live.items()}
        holders: dict[bytes, dict[PeerID, MemberProgress]] = defaultdict(dict)
        rivals = {p: rival for p, rival in self._rivals.items() if p in self._roster.peers}
        for peer, report in sorted((reports | {self._roster.own: own}).items()):
            if not report.root:
                continue
            holders[report.root][peer] = report
            known = rivals.get(peer)
            if known is None or known.root != report.root or report.root == self.root:
                retry_at_s = known.retry_at_s if known else -math.inf
                rivals[peer] = _Rival(report.root, now_s, step, retry_at_s=retry_at_s)
        self._holders = dict(holders)
        self._rivals = rivals
        has_majority = self._has_majority(self.root)
        self._majority_s = min(self._majority_s, now_s) if has_majority else math.inf

    def _has_majority(self, root: bytes) -> bool:
        return 2 * len(self._holders.get(root, ())) > max(2, len(self._roster.live) + 1)

    def _is_confirmed_twice(self, root: bytes) -> bool:
        return sum(report.confirmed for report in self._holders.get(root, {}).values()) >= 2

    def _awaits_proposals(self, now_s: float) -> bool:
        if not self.root or now_s >= self._proposed_s + STRAGGLERS_S:
            return False
        missing = set(self._roster.peers).difference(*self._holders.values())
        is_decided = any(map(self._has_majority, self._holders))
        return any(map(self._roster.trusts, missing)) and not is_decided

    def _rank(self, root: bytes) -> tuple[int, int, PeerID]:
        holders = self._holders[root]
        standing = sum(report.settled + report.confirmed for report in holders.values())
        return len(holders), standing, max(holders)

    def _wanted(self, now_s: float, step: int) -> FetchFinal | None:
        for root in sorted(self._holders.keys() - {self.root}, key=self._rank, reverse=True):
            # Each peer begins with another holder, which spreads the uploads.
            for peer in sorted(self._holders[root], key=lambda peer: peer < self._roster.own):
                rival = self._rivals[peer]
                is_new = self._terms(now_s, rival, step) not in (None, rival.refused)
                if is_new and now_s >= rival.retry_at_s:
                    return FetchFinal(peer, root)
        return None

    def _terms(self, now_s: float, rival: _Rival, step: int) -> Terms | None:
        """Return the terms on which we would take a rival's model, if any."""
        holders = self._holders[rival.root]
        is_ours_firm, is_theirs_firm = map(self._is_confirmed_twice, (self.root, rival.root))
        if (self.confirmed or is_ours_firm) and not is_theirs_firm:
            return None
        if self._has_majority(rival.root):
            return Terms.FINITE
        if not any(map(self._roster.trusts, holders)):
            return None
        if not self.root:
            trial = max(_TRIAL_STEPS_MIN, _TRIAL_SHARE * rival.since_step)
            return Terms.BETTER if step >= rival.since_step + trial else None
        dispute_s = now_s - max(rival.since_s, self._proposed_s + STRAGGLERS_S)
        if self._rank(rival.root) > self._rank(self.root):
            return Terms.NEAR if dispute_s < self._patience_s else Terms.NEARLY_AS_GOOD
        if is_theirs_firm and not is_ours_firm and dispute_s >= self._patience_s:
            return Terms.NEARLY_AS_GOOD  # its holders will not yield, however many we are
        is_tied = len(holders) == len(self._holders[self.root])
        return Terms.BETTER if is_tied and dispute_s >= 2 * self._patience_s else None

    def _may_settle(self, now_s: float) -> bool:
        if any(self._has_majority(root) for root in self._holders if root != self.root):
            return False
        roots = {member.report.root for member in self._roster.trusted.values()}
        given_up_s = self._proposed_s + STRAGGLERS_S + 3 * self._patience_s
        return roots <= {self.root, b""} or now_s >= min(self._majority_s + _STABLE_S, given_up_s)
