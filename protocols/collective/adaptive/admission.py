"""A member's answer to a peer that wants to download the state and train, with `collective.spares`.

The peer measures only what the answer depends on. If the run would not end sooner, it is a spare: it
fetches nothing and asks again later. A lone member first begins a round that outlasts the download,
so that the state is still current when it arrives.

Offers are untrusted. A false one gains a seat at most, and the planner then judges the real work.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass, replace
from typing import Annotated, Final, Literal, TypeAlias

from murmura.protocols.collective.adaptive.assignment import Assignment
from murmura.protocols.collective.adaptive.roster import JOINING_S, Roster
from murmura.protocols.collective.forecast import Group, Joiner, grown, joining_saves, seconds_left
from murmura.protocols.collective.plan import SECONDS_MAX, Seconds, member_name
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.collective.state import PeerState
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Range

_TRIAL_EXCHANGES: Final = 3
_CHEAP_SHARE: Final = 0.02
_CHEAP_S: Final = 2.0
"""If a download and a trial take less than either of these, trying is better than forecasting."""
_OPEN_FACTOR: Final = 2.0
"""A lone member's round lasts at most this many times the expected downloads."""
_ROOM_FACTOR: Final = 4.0
"""Its plan is this much longer still, because further peers may be admitted during the round."""
_SHARED_FACTOR: Final = 1.25
"""Allows for downloads that share the member's upload unevenly."""

Verdict: TypeAlias = Literal["join", "spare", "wait", "time-link", "time-step"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """Times are 0 until they have been measured; see `forecast.Joiner`."""

    insists: bool = False
    """It has taken part before, or cannot time a step, and so is not judged by its speed."""
    download_s: Seconds = 0.0
    exchange_s: Seconds = 0.0
    sample_s: Seconds = 0.0


@dataclass(frozen=True, slots=True)
class Decision:
    verdict: Verdict
    seconds_left: Seconds = 0.0
    """Of the run, without that peer."""
    link_s: Seconds = 0.0
    """The expected time of an average with it; 0 if that does not matter."""
    saves: Annotated[float, Range(0.0, 1.0)] = 0.0


class Admission:
    def __init__(self, state: PeerState, assignment: Assignment, roster: Roster) -> None:
        self._state = state
        self._assignment = assignment
        self._roster = roster
        self._admitted: dict[PeerID, tuple[Joiner, float]] = {}
        """The peers that are downloading, and since when."""
        self.spares: set[PeerID] = set()
        self._is_open = False
        """The current round was planned for a download."""

    def answer(self, now_s: float, peer: PeerID, offer: Offer) -> Decision:
        self.spares.discard(peer)
        decision = self._decide(now_s, peer, offer)
        if decision.verdict == "spare":
            self._admitted.pop(peer, None)
            self.spares.add(peer)
        return decision

    def _decide(self, now_s: float, peer: PeerID, offer: Offer) -> Decision:
        assignment = self._assignment
        plan = assignment.plan
        if not plan.shares and assignment.starts_alone:
            return Decision("wait")
        if self._leaves_it_to_others and not offer.insists:
            return Decision("wait")
        group = self.group
        is_member = plan.share_of(member_name(peer)) is not None
        if group is None or is_member or (offer.insists and len(plan.shares) > 1):
            return Decision("join")
        if peer not in self._state.contacts:  # it is suspended, or not listed yet
            return Decision("join" if offer.insists else "wait")
        if not offer.download_s:
            return Decision("time-link")
        left_s = min(SECONDS_MAX, seconds_left(assignment.budget, self._samples_left, group))
        trial_s = offer.download_s + _TRIAL_EXCHANGES * offer.exchange_s
        is_cheap = trial_s <= max(_CHEAP_S, _CHEAP_SHARE * left_s)
        if not is_cheap and (assignment.is_last_round or offer.download_s >= left_s):
            return Decision("spare", left_s)
        is_judged = not (is_cheap or offer.insists or peer in self._downloading)
        if is_judged and not offer.sample_s:
            return Decision("time-step", left_s)

        joiner = Joiner(self._cost_at(offer.sample_s, group), offer.download_s, offer.exchange_s)
        earlier = [each for other, each in self._downloading.items() if other != peer]
        saves = joining_saves(assignment.budget, self._samples_left, group, joiner, earlier)
        if is_judged and not saves:
            return Decision("spare", left_s)
        usual = self._cost_at(0.0, group)  # an unproven speed must not make spares of later peers
        cost = max(joiner.cost, usual, key=lambda each: each.sample_s)
        self._admitted[peer] = replace(joiner, cost=cost), now_s
        if self.ends_round:
            return Decision("wait", left_s)
        return Decision("join", left_s, 0.0 if is_cheap else grown(group, [joiner]).link_s, saves)

    @property
    def _leaves_it_to_others(self) -> bool:
        """Whether other members train, and this peer has no share or has not timed a step yet."""
        assignment = self._assignment
        is_new = bool(assignment.plan.shares) and not assignment.work.cost.sample_s
        is_able = not (assignment.is_over or assignment.lacks_data or self._roster.is_crowded)
        return (assignment.is_outside or is_new) and is_able and bool(self._roster.members())

    @property
    def group(self) -> Group | None:
        """The members with their measured speeds; None if this peer cannot speak for them."""
        assignment = self._assignment
        work = assignment.work
        is_training = self._state.ready and assignment.share and not assignment.only_follows
        is_training = is_training and not (assignment.is_over or self._state.divergence.halted)
        speeds = [share.sample_s for share in assignment.plan.shares if share.sample_s]
        if not (is_training and speeds and work.cost.sample_s) or self._roster.is_crowded:
            return None
        costs = tuple(work.cost.scaled_to(sample_s) for sample_s in speeds)
        return Group(costs, work.link_s if len(costs) > 1 else 0.0)

    def another_saves(self, group: Group, download_s: float, exchange_s: float) -> float:
        """Return the share of the remaining time that a typical further member would save."""
        joiner = Joiner(self._cost_at(0.0, group), download_s, exchange_s)
        earlier = list(self._downloading.values())
        return joining_saves(self._assignment.budget, self._samples_left, group, joiner, earlier)

    def _cost_at(self, sample_s: float, group: Group) -> Cost:
        usual_s = statistics.median_high(cost.sample_s for cost in group.costs)
        return self._assignment.work.cost.scaled_to(sample_s or usual_s)

    @property
    def _samples_left(self) -> int:
        assignment = self._assignment
        reached = max(assignment.plan.done, self._state.step * assignment.budget.batch)
        return max(1, assignment.budget.samples - reached)

    @property
    def _downloading(self) -> dict[PeerID, Joiner]:
        """A peer renews its admission by saying `Joining`."""
        found = {}
        for peer, (joiner, since_s) in self._admitted.items():
            _, said_s = self._roster.joining.get(peer, (b"", since_s))
            if self._state.now_s < max(since_s, said_s) + JOINING_S:
                found[peer] = joiner
        return found

    # --- a lone member's rounds ---

    @property
    def open_s(self) -> float:
        """How long its next round should be planned for the downloads; 0 if there are none."""
        return _ROOM_FACTOR * self._downloads_s

    @property
    def _downloads_s(self) -> float:
        return _OPEN_FACTOR * sum(joiner.download_s for joiner in self._downloading.values())

    @property
    def ends_round(self) -> bool:
        """Whether its current round is too short for them, or has given them their time."""
        assignment = self._assignment
        plan = assignment.plan
        if len(plan.shares) != 1 or assignment.is_last_round:
            return False
        if not self._is_open:
            return self._downloads_s > plan.round_s
        return self._elapsed_s >= max(self._downloads_s, plan.round_s / _ROOM_FACTOR)

    @property
    def awaits_downloads(self) -> bool:
        """Whether a peer that has the state should wait for others, which would else miss the round.

        They get the time that they need if their links are as fast as that peer's.
        """
        downloading = self._downloading
        ready = downloading.keys() & self._roster.expected()
        one_s = min((downloading[peer].download_s for peer in ready), default=0.0)
        is_partial = len(ready) < len(downloading)
        return is_partial and self._elapsed_s < _SHARED_FACTOR * len(downloading) * one_s

    @property
    def _elapsed_s(self) -> float:
        return self._state.now_s - self._assignment.planned_s

    def averaged(self, *, is_open: bool) -> None:
        """Note a new plan, and forget the peers that have entered or gone."""
        self._is_open = is_open
        waiting = self._downloading.keys() - set(self._assignment.fragment.group)
        self._admitted = {peer: self._admitted[peer] for peer in self._admitted if peer in waiting}
        self.spares.intersection_update(self._state.contacts)
