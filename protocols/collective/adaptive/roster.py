"""Who trains, who is joining, and who is on standby or in reserve, as far as this peer knows."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import Final

from murmura.protocols.collective.adaptive.activity import Activity
from murmura.protocols.collective.adaptive.assignment import Assignment
from murmura.protocols.collective.adaptive.census import polls_apart_s
from murmura.protocols.collective.events import MeanArrived
from murmura.protocols.collective.messages import RoundBegins
from murmura.protocols.collective.plan import WorkReport, member_name
from murmura.protocols.collective.progress import CHECK_S
from murmura.protocols.collective.state import PeerState
from murmura.protocols.ids import PeerID

JOINING_S: Final = 60.0
"""How long a `Joining` peer is assumed to be downloading."""
SILENT_MAX_S: Final = 3600.0


class Roster:
    def __init__(self, state: PeerState, assignment: Assignment) -> None:
        self._state = state
        self._assignment = assignment
        self.everybody: tuple[PeerID, ...] = ()
        """The other peers in the DHT, of which a crowded run makes only some contacts."""
        self.activity = Activity()
        self.heard: dict[PeerID, RoundBegins] = {}
        """The round that each peer has last announced."""
        self.joining: dict[PeerID, tuple[bytes, float]] = {}
        """The lineage hash of each joining peer, and when it was announced."""
        self.silent: set[PeerID] = set()
        """The peers that have left or failed to answer since their last announcement."""
        self.seems_idle = False
        """Members may have stopped waiting for us, because we lacked data."""
        self.was_declined = False
        """A member has declined our offer; see `admission`."""
        self.invited: frozenset[bytes] = frozenset()
        self.recalled: frozenset[bytes] = frozenset()
        """The peers for which `Seating` keeps a seat vacant, and those whose loans have failed."""

    # --- the group ---

    def members(self) -> list[PeerID]:
        """Return the other members of the plan that are still in the run, and train."""
        version = self._assignment.fragment.version
        names = {share.name for share in self._assignment.plan.shares}
        names.discard(self._assignment.unseated)
        peers = (peer for peer in self._state.contacts if peer not in self._state.progress.apart)
        peers = (peer for peer in peers if not self.activity.is_idle(peer, version))
        return [peer for peer in peers if not names or member_name(peer) in names]

    def expected(self) -> frozenset[PeerID]:
        """Return the peers that the current round waits for."""
        if self._assignment.starts_alone and not self._assignment.plan.shares:
            return frozenset()
        lineage_hash = self._assignment.fragment.lineage_hash
        ready = {peer for peer, (its, _) in self.joining.items() if its == lineage_hash}
        ready |= {peer for peer, call in self.heard.items() if call.line == lineage_hash}
        return frozenset(self.members()) | (ready - self.silent).intersection(self._state.contacts)

    def waits_only_for(self, peer: PeerID, index: int) -> bool:
        call = self.heard.get(peer)
        has_begun = call is not None and call.line == self._state.fragments[index].lineage_hash
        return self.expected() == {peer} and not has_begun

    def note_joining(self, peer: PeerID, lineage_hash: bytes) -> None:
        self.joining[peer] = lineage_hash, self._state.now_s
        self.silent.discard(peer)
        if lineage_hash == self._assignment.fragment.lineage_hash:
            self.activity.resumed(peer)

    def note_call(self, peer: PeerID, call: RoundBegins) -> None:
        self.heard[peer] = call  # it may be for a state that we are about to have
        self.silent.discard(peer)

    def note_leaving(self, peer: PeerID) -> None:
        """The DHT may list it for minutes, and a round in flight may still give it a share."""
        fragment = self._assignment.fragment
        if peer in self.everybody:
            self.silent.add(peer)
            self.activity.withdrew(peer, max(fragment.version, fragment.round_version))

    def note_empty_reports(self, event: MeanArrived, reports: Mapping[bytes, WorkReport]) -> None:
        """A member that has trained none of its samples lacks them, and is not waited for again."""
        for peer in event.group:
            report = reports[member_name(peer)]
            if report.samples or not report.backlog:
                continue
            self.activity.withdrew(peer, event.version)
            if peer == self._state.own:
                self.seems_idle = True
                self._assignment.data.has_withdrawn = self._assignment.data.is_late(event.now_s)

    def averaged(self) -> None:
        """Forget the announcements that a completed round has outdated."""
        fragment = self._assignment.fragment
        now_s = self._state.now_s
        self.activity.advanced_s = now_s
        self.heard = {
            peer: call for peer, call in self.heard.items() if call.line == fragment.lineage_hash
        }
        self.joining = {
            peer: said
            for peer, said in self.joining.items()
            if peer not in fragment.group and now_s < said[1] + JOINING_S
        }

    # --- standby ---

    @property
    def is_spare(self) -> bool:
        """This ends when the members that are ahead have gone."""
        return self.was_declined and self._state.progress.is_behind

    @property
    def standby_until(self) -> int:
        """The step at which this peer's standby ends; 0 if it is not on standby."""
        assignment = self._assignment
        until = next(
            (item.until for item in assignment.plan.standby if item.name == assignment.name), 0
        )
        is_spared = until and assignment.is_outside and self.members()
        return until if is_spared and self._state.now_s < self.still_at_s else 0

    @property
    def run_step(self) -> int:
        """The run's progress. On standby it is known only from the rounds that members announce."""
        if not self.standby_until:
            return self._state.step
        heard = [self.heard[peer].version for peer in self.members() if peer in self.heard]
        reached = max(self._state.step, statistics.median_low(heard or [0]))
        return min(self._assignment.budget.steps, reached)

    @property
    def stands_still(self) -> bool:
        """Whether the members have made no progress for long, as seen by a peer without a share."""
        assignment = self._assignment
        if assignment.share is not None or assignment.is_over or self._state.progress.is_fetching:
            return False
        return self._state.now_s >= self.still_at_s

    @property
    def still_at_s(self) -> float:
        """It takes two polls to see any progress."""
        slower_s = polls_apart_s(len(self.everybody)) if self.in_reserve else 0
        return self.activity.advanced_s + self.silent_s + 2 * CHECK_S + slower_s

    @property
    def silent_s(self) -> float:
        """How long working members may take to announce a round."""
        rounds_s = min(SILENT_MAX_S, 3 * self._assignment.plan.round_s)
        return rounds_s + self._state.spec.gather_ceiling_s

    # --- seats, in a run with more peers than one group holds ---

    @property
    def is_crowded(self) -> bool:
        return len(self.everybody) >= self._state.spec.group_max

    @property
    def seats(self) -> set[bytes]:
        """Peers on standby keep their seats, or the planner would have to try every other peer."""
        plan = self._assignment.plan
        names = {item.name for item in plan.shares} | {item.name for item in plan.standby}
        return names - {self._assignment.unseated}

    @property
    def is_in_plan(self) -> bool:
        assignment = self._assignment
        return (
            assignment.share is not None
            or not assignment.plan.shares
            or assignment.name in self.seats
        )

    @property
    def has_seat(self) -> bool:
        return self._state.ready and (self._assignment.is_over or self.is_in_plan)

    @property
    def in_reserve(self) -> bool:
        return self.is_crowded and not self.has_seat
