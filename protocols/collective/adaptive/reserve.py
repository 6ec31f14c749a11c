"""A run with a recipe and more peers than one group holds: a sample trains, and the rest are in reserve.

As in MoDeST (arXiv:2302.13837), a hash orders the peers and one group makes the one model. All have
the same data, so a seat changes hands only when it is vacated or lent to a faster peer (`seating`).
That saves a download per round.

While the run has more than `group_max` peers, these rules add to those of `planning`:
  - A peer has a seat if the plan names it. Its contacts are then the other seat holders, and one
    invited peer for each vacant seat, so its traffic does not grow with the run.
  - A peer without a seat has no contacts and fetches nothing. The announcement of a round invites it,
    and so does the final model. After a `Census` it then joins like any other peer.
  - If the run stands still, the peers without a seat try to take it over, one after another. That
    needs a seat holder that answers, so the reserve cannot fork the run by itself. If all seat
    holders are gone, the run waits for one to return, for an operator, or for `failover_s`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from murmura.protocols.collective.adaptive.assignment import Assignment
from murmura.protocols.collective.adaptive.census import Census
from murmura.protocols.collective.adaptive.following import Following
from murmura.protocols.collective.adaptive.roster import Roster
from murmura.protocols.collective.events import (
    CollectiveEffect,
    CollectiveEvent,
    StatusAnswered,
    StatusFailed,
)
from murmura.protocols.collective.messages import PeerStatus
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.state import PeerState
from murmura.protocols.core import ContactsFound
from murmura.protocols.ids import PeerID

_INVITED_S: Final = 60.0
_INVITED_ROUNDS: Final = 3
"""An invitation lapses after both of these."""
_TURN_S: Final = 120.0
"""The head start that each peer of the reserve has over the next, in taking the run over."""
_FIRST_ROUND_S: Final = 600.0
"""How long a new peer waits for the first round of a founder that starts alone."""
FORCED_S: Final = 300.0
"""An operator's decision lapses after this long, so that it does not apply to a later outage."""


class SampledMembership:
    """The `Membership` of a run with a recipe."""

    def __init__(self, state: PeerState, assignment: Assignment, roster: Roster) -> None:
        self._state = state
        self._assignment = assignment
        self._roster = roster
        self._following = Following(state, assignment, roster)
        self._census = Census(state.options.rng)
        self._failed_s: dict[PeerID, float] = {}
        """When peers last failed to answer, or declined a seat. The DHT lists a dead peer for minutes."""
        self._is_asleep = False
        self._has_slept = False
        self._invited_s = -math.inf
        self._handover_until_s = -math.inf
        """Our successor calls us because its first plan names us. That is no invitation."""
        self._contacts_for: object = None
        """What the contacts were last derived from."""
        self._forced_until_s = -math.inf

    @property
    def wake_at_s(self) -> float:
        return self._census.wake_at_s if self.sleeps else self._following.announce_at_s

    @property
    def others(self) -> int:
        return len(self._roster.everybody if self._roster.is_crowded else self._state.contacts)

    @property
    def may_start(self) -> bool:
        """A peer from the reserve needs a member's state, and never starts from the initial one."""
        state = self._state
        if state.options.kept or self._assignment.fragment.plan is not None:
            return True
        is_early = state.now_s < self._assignment.planned_s + _FIRST_ROUND_S
        if self._assignment.has_lone_start and state.progress.has_company and is_early:
            return False
        return not (self._roster.is_crowded and self._has_slept)

    @property
    def only_follows(self) -> bool:
        return self._assignment.only_follows

    @property
    def sleeps(self) -> bool:
        return self._is_asleep and not self._state.is_leaving

    @property
    def needs_invitation(self) -> bool:
        """Whether this peer may only join the rounds of others, and never average alone."""
        return self._roster.in_reserve and not self._takes_over

    @property
    def _takes_over(self) -> bool:
        seats = self._roster.seats
        holders = (peer for peer in self._state.contacts if member_name(peer) in seats)
        has_witness = not self._census.holders.isdisjoint(holders)
        return self._has_turn and (has_witness or self._has_given_up)

    @property
    def _is_forced(self) -> bool:
        return self._state.now_s < self._forced_until_s

    @property
    def _has_given_up(self) -> bool:
        """Whether this peer no longer waits for a seat holder."""
        if not self._roster.stands_still:
            return False
        overdue_s = self._turn_at_s + self._state.options.failover_s
        return self._is_forced or self._state.now_s >= overdue_s

    @property
    def _has_turn(self) -> bool:
        """Whether the run has stood still for so long that this peer may try to take it over."""
        if not self._roster.stands_still:
            return False
        return self._is_forced or self._state.now_s >= self._turn_at_s

    @property
    def _turn_at_s(self) -> float:
        roster = self._roster
        names = set(map(member_name, roster.everybody)) - roster.seats
        earlier = sum(name < self._assignment.name for name in names)
        return roster.still_at_s + earlier * _TURN_S

    # --- events ---

    def stop_waiting(self, now_s: float) -> None:
        """Take over a run that stands still, from the newest state among the reserve."""
        self._forced_until_s = now_s + FORCED_S
        self._invite()

    def leave_seat(self) -> None:
        """Go to sleep, without fetching further states."""
        self._invited_s = -math.inf
        self._handover_until_s = self._state.now_s + self._roster.silent_s + _TURN_S

    def screen(self, event: CollectiveEvent) -> CollectiveEvent:
        self._roster.seems_idle |= self._assignment.lacks_data
        match event:
            case ContactsFound(_, peers):
                self._found(frozenset(peers))
            case StatusAnswered(now_s, peer, status):
                self._failed_s.pop(peer, None)
                self._roster.silent.discard(peer)
                if self._is_asleep:
                    self._polled(peer, status)
                elif self._declines(peer, status):
                    self._pass_over(peer)
                self._roster.activity.answered(now_s, peer, status)
                if self._is_former_member(status):
                    return replace(event, status=PeerStatus(0, ()))
                return replace(event, status=self._following.screen(peer, status))
            case StatusFailed(_, peer):
                self._pass_over(peer)
                self._roster.silent.add(peer)
                self._census.answered(peer, is_active=False)
        return event

    def answers_call(self, peer: PeerID) -> bool:
        state = self._state
        roster = self._roster
        if roster.is_crowded and peer in roster.everybody:
            if state.now_s < self._handover_until_s and member_name(peer) not in roster.seats:
                return False
            self._invite()
            if self._is_asleep:
                return False
            if roster.has_seat and self.only_follows and not roster.members():
                state.contacts = tuple(sorted({*state.contacts, peer}))  # it may have taken over
        return True

    def requests(self, *, polls: bool) -> Sequence[CollectiveEffect]:
        return self._following.ask_for_work(polls=polls)

    def _found(self, peers: frozenset[PeerID]) -> None:
        roster = self._roster
        was_crowded = roster.is_crowded
        roster.everybody = self._state.others_among(peers)
        roster.activity.keep_only(peers)
        roster.silent &= peers
        self._failed_s = {peer: at_s for peer, at_s in self._failed_s.items() if peer in peers}
        if not roster.is_crowded:
            self._is_asleep = False
            self._contacts_for = None
            self._state.contact_all(peers)
        elif not was_crowded:
            self._became_crowded()

    def _pass_over(self, peer: PeerID) -> None:
        """Offer a vacant seat to other peers first."""
        self._failed_s[peer] = self._state.now_s
        self._contacts_for = None

    def _declines(self, peer: PeerID, status: PeerStatus) -> bool:
        """Tell whether an invited peer follows the run without asking for work: it lacks the data."""
        follows = bool(status.fragments) and not status.step and peer not in self._roster.joining
        return self._assignment.data.is_streamed and follows and not self._assignment.only_follows

    def _is_former_member(self, status: PeerStatus) -> bool:
        """Its state may descend from ours, but is not worth fetching while others train."""
        is_running = bool(self._census.active) and not self._roster.stands_still
        return self._roster.in_reserve and is_running and not status.step

    def _became_crowded(self) -> None:
        """A peer that was already joining carries on. One that has just started goes to sleep."""
        state = self._state
        self._is_asleep = not (state.ready or state.contacts)
        may_have_seat = state.options.kept and self._roster.is_in_plan
        if not self._is_asleep or may_have_seat:
            self._invite()

    def _polled(self, peer: PeerID, status: PeerStatus) -> None:
        state = self._state
        has_state = bool(status.fragments)
        self._census.answered(peer, is_active=has_state and status.step > 0, has_state=has_state)
        if (has_state and self._has_turn) or (self.may_start and self._has_given_up):
            self._invite()
        if any(fragment.version >= self._assignment.budget.steps for fragment in status.fragments):
            self._invite()
        if not (state.ready or state.options.kept):  # only shown: adopting a state replaces it
            state.step = max(state.step, min(status.step, self._assignment.budget.steps - 1))

    def _invite(self) -> None:
        self._invited_s = self._state.now_s
        if self._is_asleep:
            self._census.want()

    # --- sleeping, waking and the contacts ---

    def update(self) -> Sequence[CollectiveEffect]:
        state = self._state
        roster = self._roster
        if not roster.is_crowded:
            return ()
        if self._is_asleep and self._census.concludes(state.now_s):
            self._is_asleep = False
            self._invited_s = state.now_s
            state.progress.start_joining(state.now_s, counts=state.options.kept or state.ready)
        elif roster.in_reserve and self._is_idle():
            self._is_asleep = True
        self._has_slept |= self._is_asleep
        basis = (roster.everybody, self._assignment.plan, state.ready, self._is_asleep)
        if basis != self._contacts_for:
            self._contacts_for = basis
            state.contacts = self._chosen_contacts()
        return self._census.questions(state.now_s, roster.everybody) if self.sleeps else ()

    def _is_idle(self) -> bool:
        state = self._state
        lapses_s = self._invited_s + _INVITED_S + _INVITED_ROUNDS * self._assignment.plan.round_s
        return state.now_s >= lapses_s and state.is_idle() and not state.progress.is_fetching

    def _chosen_contacts(self) -> tuple[PeerID, ...]:
        state = self._state
        roster = self._roster
        if self._is_asleep:
            return ()
        peers = state.others_among(roster.everybody)
        if self._assignment.is_over:
            return peers
        seats = roster.seats
        known = set(state.contacts)
        names = seats | roster.invited
        chosen = {peer for peer in peers if member_name(peer) in names}
        if not roster.has_seat:
            sources = self._census.active or self._census.holders
            chosen |= sources.intersection(peers) | known.intersection(peers)
            return tuple(sorted(chosen))
        # Unreachable peers come last, and earlier contacts first: a member that has missed a round
        # then still hears the others.
        rest = [peer for peer in peers if peer not in chosen and (seats or peer in known)]
        rest.sort(key=lambda p: (self._failed_s.get(p, -math.inf), p not in known, member_name(p)))
        unwanted = roster.recalled | {self._assignment.unseated}
        rest.sort(key=lambda peer: member_name(peer) in unwanted)
        return tuple(sorted((*chosen, *rest[: max(0, state.spec.group_max - 1 - len(chosen))])))
