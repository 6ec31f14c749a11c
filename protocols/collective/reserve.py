"""A run with a recipe and more peers than one group holds: a sample trains, and the rest are in reserve.

As in MoDeST (arXiv:2302.13837), a hash orders the peers and one group makes the one model. All have
the same data, so a seat changes hands only when it is vacated, which saves a download per round.

While the run has more than `group_max` peers, these rules add to those of `AdaptiveCollective`:
  - A peer has a seat if the plan names it. Its contacts are then the other seat holders, and one
    invited peer for each vacant seat, so its traffic does not grow with the run.
  - A peer without a seat has no contacts and fetches nothing. The announcement of a round invites it,
    and so does the final model. After a `Census` it then joins like any other peer.
  - If the run stands still, the peers without a seat try to take it over, one after another. That
    needs a seat holder that answers, so the reserve cannot fork the run by itself. If all seat
    holders are gone, the run waits for one to return.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from murmura.protocols.collective.adaptive import AdaptiveCollective
from murmura.protocols.collective.census import Census, polls_apart_s
from murmura.protocols.collective.events import (
    BeginRound,
    CollectiveEffect,
    CollectiveEvent,
    StatusAnswered,
    StatusFailed,
)
from murmura.protocols.collective.messages import PeerStatus, RoundBegins
from murmura.protocols.collective.plan import member_name
from murmura.protocols.core import ContactsFound
from murmura.protocols.ids import PeerID

_INVITED_S: Final = 60.0
_INVITED_ROUNDS: Final = 3
"""An invitation lapses after both of these."""
_TURN_S: Final = 120.0
"""The head start that each peer of the reserve has over the next, in taking the run over."""


class SampledCollective(AdaptiveCollective):
    def __init__(self, *args: Any, **options: Any) -> None:
        self._everybody: tuple[PeerID, ...] = ()
        self._failed_s: dict[PeerID, float] = {}
        """When peers last failed to answer, or declined a seat. The DHT lists a dead peer for minutes."""
        self._is_asleep = self._has_slept = False
        super().__init__(*args, **options)
        self._census = Census(self._rng)
        self._invited_s = -math.inf
        self._contacts_for: object = None
        """What the contacts were last derived from."""

    @property
    def in_reserve(self) -> bool:
        return self._is_crowded and not self._has_seat

    @property
    def wake_at_s(self) -> float:
        if self._is_asleep and not self._is_leaving:
            return min(self._census.wake_at_s, self._stopping.gives_up_at_s)
        return super().wake_at_s

    @property
    def waits_for_peers(self) -> int:
        hidden = len(self._everybody) - len(self.contacts) if self._is_crowded else 0
        return max(0, super().waits_for_peers - hidden)

    @property
    def _is_crowded(self) -> bool:
        return len(self._everybody) >= self._spec.group_max

    @property
    def _seats(self) -> set[bytes]:
        """Peers on standby keep their seats, or the planner would have to try every other peer."""
        return {item.name for item in self.plan.shares} | {item.name for item in self.plan.standby}

    @property
    def _is_in_plan(self) -> bool:
        return self.share is not None or not self.plan.shares or self._name in self._seats

    @property
    def _has_seat(self) -> bool:
        return self.ready and (self._is_over or self._is_in_plan)

    @property
    def _still_at_s(self) -> float:
        return super()._still_at_s + (polls_apart_s(len(self._everybody)) if self.in_reserve else 0)

    @property
    def _has_turn(self) -> bool:
        """Whether the run has stood still for so long that this peer may try to take it over."""
        if not self.stands_still:
            return False
        names = set(map(member_name, self._everybody)) - self._seats
        earlier = sum(name < self._name for name in names)
        return self._now_s >= self._still_at_s + earlier * _TURN_S

    @property
    def _takes_over(self) -> bool:
        seats = self._seats
        holders = (peer for peer in self.contacts if member_name(peer) in seats)
        return self._has_turn and not self._census.holders.isdisjoint(holders)

    @property
    def _may_start(self) -> bool:
        """A peer from the reserve needs a member's state, and never starts from the initial one."""
        has_state = self._kept or self._fragment.plan is not None
        return super()._may_start and (has_state or not (self._is_crowded and self._has_slept))

    # --- events ---

    def _take(self, event: CollectiveEvent) -> Sequence[CollectiveEffect]:
        match event:
            case ContactsFound(now_s, peers):
                was_crowded = self._is_crowded
                others = sorted(set(peers) - {self._own})
                self._everybody = tuple(p for p in others if not self._stopping.has_gone(now_s, p))
                self._failed_s = {p: self._failed_s[p] for p in others if p in self._failed_s}
                if self._is_crowded:
                    if not was_crowded:
                        self._became_crowded(now_s)
                    return ()
                self._is_asleep = False
                self._contacts_for = None
            case StatusAnswered(now_s, peer, status):
                self._failed_s.pop(peer, None)
                if self._is_asleep:
                    self._polled(now_s, peer, status)
                elif self._declines(peer, status):
                    self._failed_s[peer] = now_s
                    self._contacts_for = None
            case StatusFailed(now_s, peer):
                self._failed_s[peer] = now_s
                self._contacts_for = None
                self._census.answered(peer, is_active=False)
        return super()._take(event)

    def _declines(self, peer: PeerID, status: PeerStatus) -> bool:
        """Tell whether an invited peer follows the run without asking for work: it lacks the data."""
        follows = bool(status.fragments) and not status.step and peer not in self._joining
        return self._data.is_streamed and follows and not self._only_follows

    def _became_crowded(self, now_s: float) -> None:
        """A peer that was already joining carries on. One that has just started goes to sleep."""
        self._is_asleep = not (self.ready or self.contacts)
        if not self._is_asleep or (self._kept and self._is_in_plan):  # it may still have its seat
            self._invite(now_s)

    def _polled(self, now_s: float, peer: PeerID, status: PeerStatus) -> None:
        has_state = bool(status.fragments)
        self._census.answered(peer, is_active=has_state and status.step > 0, has_state=has_state)
        if has_state and self._has_turn:
            self._invite(now_s)
        if any(fragment.version >= self.budget.steps for fragment in status.fragments):
            self._invite(now_s)
        if not (self.ready or self._kept):  # only shown: adopting a state replaces it
            self.step = max(self.step, min(status.step, self.budget.steps - 1))

    def _called(self, now_s: float, peer: PeerID, call: RoundBegins) -> Sequence[CollectiveEffect]:
        if self._is_crowded and peer in self._everybody:
            self._invite(now_s)
            if self._is_asleep:
                return ()
            if self._has_seat and self._only_follows and not self._members():
                self.contacts = tuple(sorted({*self.contacts, peer}))  # it may have taken over
        return super()._called(now_s, peer, call)

    def _invite(self, now_s: float) -> None:
        self._invited_s = now_s
        if self._is_asleep:
            self._census.want()

    # --- sleeping, waking and the contacts ---

    def _ask(self, now_s: float) -> list[CollectiveEffect]:
        if not self._is_crowded:
            return super()._ask(now_s)
        if self._is_asleep and self._census.concludes(now_s):
            self._is_asleep = False
            self._invited_s = now_s
            self.progress.start_joining(now_s, counts=self._kept or self.ready)
        elif self.in_reserve and self._is_idle(now_s):
            self._is_asleep = True
        self._has_slept |= self._is_asleep
        if (
            basis := (self._everybody, self.plan, self.ready, self._is_asleep)
        ) != self._contacts_for:
            self._contacts_for = basis
            self.contacts = self._chosen_contacts(now_s)
        if self._is_asleep and not self._is_leaving:
            return [*self._census.questions(now_s, self._everybody)]
        return super()._ask(now_s)

    def _is_idle(self, now_s: float) -> bool:
        lapses_s = self._invited_s + _INVITED_S + _INVITED_ROUNDS * self.plan.round_s
        return now_s >= lapses_s and self._nothing_on_its_way() and not self.progress.is_fetching

    def _chosen_contacts(self, now_s: float) -> tuple[PeerID, ...]:
        if self._is_asleep:
            return ()
        peers = [peer for peer in self._everybody if not self._stopping.has_gone(now_s, peer)]
        if self._is_over:
            return tuple(peers)
        seats = self._seats
        known = set(self.contacts)
        chosen = {peer for peer in peers if member_name(peer) in seats}
        if not self._has_seat:
            sources = self._census.active or self._census.holders
            chosen |= sources.intersection(peers) | known.intersection(peers)
            return tuple(sorted(chosen))
        # Unreachable peers come last, and earlier contacts first: a member that has missed a round
        # then still hears the others.
        rest = [peer for peer in peers if peer not in chosen and (seats or peer in known)]
        rest.sort(key=lambda p: (self._failed_s.get(p, -math.inf), p not in known, member_name(p)))
        return tuple(sorted((*chosen, *rest[: max(0, self._spec.group_max - 1 - len(chosen))])))

    # --- entering a round ---

    def _is_entry_due(self) -> bool:
        if self.in_reserve and not self._takes_over:
            return not (self._is_asleep or self.lacks_data) and bool(self._call())
        return super()._is_entry_due()

    def _begin(self, index: int) -> BeginRound:
        begun = super()._begin(index)
        return replace(begun, alone=False) if self.in_reserve and not self._takes_over else begun
