"""When a planned round begins, under which version, and how long it waits for its members."""

from __future__ import annotations

from typing import Final

from murmura.protocols.averaging.events import Gathering
from murmura.protocols.collective import attribution
from murmura.protocols.collective.adaptive.admission import Admission
from murmura.protocols.collective.adaptive.assignment import Assignment
from murmura.protocols.collective.adaptive.reserve import SampledMembership
from murmura.protocols.collective.adaptive.roster import SILENT_MAX_S, Roster
from murmura.protocols.collective.plan import Share
from murmura.protocols.collective.recipe import ALONE_S
from murmura.protocols.collective.state import PeerState

RETRIES: Final = 2
_CEILING_FLOORS: Final = 5


class Timing:
    def __init__(
        self,
        state: PeerState,
        assignment: Assignment,
        roster: Roster,
        membership: SampledMembership,
        admission: Admission,
    ) -> None:
        self._state = state
        self._assignment = assignment
        self._roster = roster
        self._membership = membership
        self._admission = admission

    def is_due(self) -> bool:
        """Tell whether to begin the round now. If not, this may set a timer or request a poll."""
        assignment = self._assignment
        if assignment.fragment.round != "none" or self._state.must_ask_before(0):
            return False
        if assignment.share:
            return self._is_share_due(assignment.share)
        if self._membership.needs_invitation:
            can_join = not (self._membership.sleeps or assignment.lacks_data)
            return can_join and bool(self.called_version())
        return self._is_entry_due()

    def next_version(self) -> int:
        """A round that we cannot train ends at the step that it has reached, if that matters.

        It does in the last one, which is then planned again, and if nobody else trains the rest.
        An open-ended round does so too.
        """
        assignment = self._assignment
        version = assignment.plan.version
        fragment = assignment.fragment
        ends_run = assignment.is_last_round and (assignment.is_outside or assignment.lacks_data)
        is_stalled = assignment.lacks_data and not self._roster.expected()
        if ends_run or is_stalled or assignment.is_open_ended:
            version = max(self._state.step, fragment.version + 1)
        return max(version, fragment.round_version + 1)

    def called_version(self) -> int:
        """Return the version under which others have begun this round, or 0."""
        lineage_hash = self._assignment.fragment.lineage_hash
        end = self._assignment.plan.version + RETRIES + self._state.rejected_in_row
        valid = range(self.next_version(), end)
        calls = (call.version for call in self._roster.heard.values() if call.line == lineage_hash)
        return max((version for version in calls if version in valid), default=0)

    def gathering(self, checks_s: float) -> Gathering:
        """Return whom the round waits for, and how long. Spot checks may take `checks_s`."""
        assignment = self._assignment
        plan = assignment.plan
        cost = assignment.work.cost
        spec = self._state.spec
        peers = self._roster.expected()
        if not plan.shares:
            # Only our own speed is known. The others may need as long again for their first step.
            step_s = cost.step_s(assignment.share.batch) if assignment.share else 0.0
            floor_s = max(spec.gather_floor_s, step_s)
            return Gathering(peers, floor_s, max(spec.gather_ceiling_s, 2 * step_s))
        # Waiting for one member pays until the others could have done its share themselves.
        floor_s = max(spec.gather_floor_s, 2 * plan.step_s, plan.round_s / max(2, len(peers)))
        floor_s = min(floor_s, max(spec.gather_ceiling_s, 2 * cost.step_s(assignment.budget.batch)))
        floor_s += assignment.grace_s + checks_s + self._last_round_lead_s
        if self._state.rejected_in_row:
            floor_s += attribution.spread_s(len(plan.shares), cost.step_s(assignment.budget.batch))
        is_closed = self._roster.is_crowded and bool(self._roster.invited)
        return Gathering(peers, floor_s, _CEILING_FLOORS * floor_s, is_closed)

    @property
    def _last_round_lead_s(self) -> float:
        """How much sooner one member may finish than another. Nobody joins the last round early."""
        assignment = self._assignment
        work_s = [share.target * share.sample_s for share in assignment.plan.shares]
        if not assignment.is_last_round or not any(work_s):
            return 0.0
        return assignment.plan.round_s * (1 - min(work_s) / max(work_s))

    def _is_share_due(self, share: Share) -> bool:
        state = self._state
        assignment = self._assignment
        is_done = assignment.fresh >= share.target or not assignment.work.backlog
        if assignment.data.is_late(state.now_s) and not is_done:
            return self._is_due_without_data()
        silent_at_s = assignment.planned_s + SILENT_MAX_S
        if self._awaits_first_worker(share) and state.now_s < silent_at_s:
            state.waits_until_s = silent_at_s  # we cannot know how long the first step takes
            return False
        if (
            is_done
            or self._keeps_joiner_waiting
            or (assignment.fresh and self._admission.ends_round)
        ):
            return True
        # An early announcement cannot cut our work short, and the last round has no successor.
        needed = 1.0 if assignment.is_last_round else 0.5
        is_late = state.now_s - assignment.planned_s >= needed * assignment.plan.round_s
        has_enough = is_late or assignment.fresh >= needed * share.target
        return has_enough and bool(assignment.fresh and self.called_version())

    def _awaits_first_worker(self, share: Share) -> bool:
        """Tell whether we have no samples in the first round, and have tried it once in vain.

        Those without samples do not try if they could form a group by themselves.
        """
        assignment = self._assignment
        idle = len(self._state.contacts) + 1 - assignment.budget.batch
        tries = 0 if idle >= max(2, assignment.budget.batch) else 1
        if assignment.plan.shares or share.target or not tries <= assignment.misses <= 1:
            return False
        return assignment.first_worker in self._state.contacts and not self.called_version()

    def _is_due_without_data(self) -> bool:
        """Submit what we have when others begin the round, or when it should have ended."""
        state = self._state
        assignment = self._assignment
        if self.called_version():
            return not assignment.data.has_withdrawn
        is_theirs_to_end = assignment.is_last_round and self._roster.members()
        if not (assignment.lacks_data and assignment.fresh and state.contacts) or is_theirs_to_end:
            return False
        due_s = assignment.planned_s + assignment.plan.round_s
        if self._roster.members() and state.now_s < due_s:
            state.waits_until_s = due_s
            return False
        return True

    @property
    def _keeps_joiner_waiting(self) -> bool:
        """A lone peer's round may be long, and ends early for a peer that has its state."""
        assignment = self._assignment
        is_open = len(assignment.plan.shares) == 1 and not assignment.is_last_round
        has_waited = assignment.is_open_ended or self._state.now_s >= assignment.planned_s + ALONE_S
        is_ready = self._roster.expected() and not self._admission.awaits_downloads
        return bool(is_open and has_waited and assignment.fresh and is_ready)

    def _is_entry_due(self) -> bool:
        """Enter the members' round, or take the run over if they are gone or silent."""
        state = self._state
        assignment = self._assignment
        roster = self._roster
        if roster.standby_until:
            if roster.run_step >= roster.standby_until:  # no further call follows the last round
                state.progress.doubt(state.now_s)
            return False
        if self.called_version():
            return not assignment.lacks_data
        silent_at_s = assignment.planned_s + roster.silent_s
        if roster.members() and state.now_s < silent_at_s:
            state.waits_until_s = silent_at_s
            return False
        if not assignment.has_asked:
            assignment.has_asked = True
            state.progress.doubt(state.now_s)
        return state.progress.settled and not assignment.data.is_waiting
