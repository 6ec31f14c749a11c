"""How a peer keeps up with a planned run: which answers to a poll are news, and asking for work."""

from __future__ import annotations

import math

from murmura.protocols.collective.adaptive.assignment import Assignment
from murmura.protocols.collective.adaptive.roster import JOINING_S, Roster
from murmura.protocols.collective.announcements import CALLED_MAX
from murmura.protocols.collective.events import CollectiveEffect
from murmura.protocols.collective.messages import Joining, PeerStatus
from murmura.protocols.collective.state import PeerState
from murmura.protocols.core import Send
from murmura.protocols.ids import PeerID


class Following:
    def __init__(self, state: PeerState, assignment: Assignment, roster: Roster) -> None:
        self._state = state
        self._assignment = assignment
        self._roster = roster
        self._announced = b""
        self.announce_at_s = math.inf

    def ask_for_work(self, *, polls: bool) -> list[CollectiveEffect]:
        """Say `Joining` with each poll and each new state, and when our data is back."""
        state = self._state
        assignment = self._assignment
        roster = self._roster
        now_s = state.now_s
        lineage_hash = assignment.fragment.lineage_hash
        resumes = (
            roster.seems_idle and not assignment.lacks_data and assignment.fragment.round == "none"
        )
        roster.seems_idle &= not resumes
        is_joining = resumes or not state.ready or assignment.is_outside or state.progress.is_behind
        is_idle = roster.standby_until or roster.is_spare
        wants_work = not (is_idle or state.is_leaving or assignment.lacks_data)
        if not (is_joining and wants_work):
            self.announce_at_s = math.inf
        elif resumes or polls or lineage_hash != self._announced or now_s >= self.announce_at_s:
            self.announce_at_s = now_s + JOINING_S / 2  # a download may take hours
            self._announced = lineage_hash
            return [Send(peer, Joining(lineage_hash)) for peer in state.contacts[:CALLED_MAX]]
        return []

    def screen(self, peer: PeerID, status: PeerStatus) -> PeerStatus:
        """Return an empty status in place of one that is no reason to catch up."""
        state = self._state
        is_donor = peer in state.progress.repairs.get(0, ())
        if not state.ready or len(status.fragments) != 1 or is_donor or not self._ignores(status):
            return status
        # Peers in step with us must count, or one Byzantine peer would outvote them.
        if status.step and self._is_alongside(status):
            state.progress.alongside.add(peer)
        return PeerStatus(0, ())

    def _ignores(self, status: PeerStatus) -> bool:
        """Rounds may be shorter than a poll, so a different state is not always news."""
        assignment = self._assignment
        ours = assignment.fragment
        (theirs,) = status.fragments
        if theirs.version < self._roster.standby_until:
            return True
        is_close = ours.version < theirs.version < self._next_look
        if assignment.lacks_data and status.step and is_close:
            return True
        if assignment.only_follows and not status.step and theirs.lines[0] == ours.lineage_hash:
            return True
        if theirs.version < ours.version and (not status.step or theirs.lines[0] in ours.hashes):
            return True
        return self._is_alongside(status)

    @property
    def _next_look(self) -> int:
        """The version that a peer without data fetches next, so as not to download every round."""
        version = self._assignment.fragment.version + self._state.round_steps
        return min(self._assignment.budget.steps, version)

    def _is_alongside(self, status: PeerStatus) -> bool:
        state = self._state
        assignment = self._assignment
        ours = assignment.fragment
        (theirs,) = status.fragments
        in_majority = 2 * len(ours.group) > len(state.contacts) + 1 and assignment.share is not None
        is_running = not (state.missed_in_row or assignment.is_over or state.divergence.halted)
        is_running = is_running and not assignment.lacks_data
        return in_majority and is_running and theirs.version <= assignment.plan.version
