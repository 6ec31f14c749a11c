"""The leader's view of the members: their reports, and pending admissions, removals, moves and fences.

None of this is durable, because peers repeat their messages. A change takes effect with a record that the leader proposes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from functools import cached_property, partial
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.members.backoff import Backoff
from murmura.protocols.pipeline.members.balance import Balance
from murmura.protocols.pipeline.members.failure_detector import FailureDetector
from murmura.protocols.pipeline.members.matching import Rating, moves_by_speed, replacements
from murmura.protocols.pipeline.members.placement import HostPlan, MemberStatus, Staffing, unknown
from murmura.protocols.pipeline.messages import JoinWanted, Speed, TallyReport
from murmura.protocols.pipeline.steps.coverage import Coverage
from murmura.protocols.pipeline.view import (
    MEMBERS_MAX,
    SPARE,
    Member,
    MemberTally,
    Record,
    View,
    unpack_ids,
)

_JOINERS_MAX: Final = MEMBERS_MAX
"""The limit on pending join requests. Further peers retry."""
_DISTRUST_SILENCES: Final = 60
"""How long a member with wrong results stays evicted, in `silence_s`. It doubles each time."""
_ACCUSED_STEPS: Final = 1000
"""A rejected gradient is remembered for this long."""
_RESERVED_S: Final = 600.0
"""After a recut, a stage waits for its own host until no peer has joined for this long."""
_TOGETHER_S: Final = 60.0
"""For this long after every stage has a host, a slow one has loaded too little to keep its stage."""
_FENCE_DOUBLINGS_MAX: Final = 2
"""Kept low: a trainer believes a disputed claim, so its microbatch is not recomputed until the fence (seed 51)."""


class Membership:
    """Pending membership changes. It lasts as long as its leader, across records.

    Args:
      detector: The failure detector.
    """

    def __init__(self, me: PeerID, settings: LedgerSettings, detector: FailureDetector) -> None:
        self.me = me
        self.settings = settings
        self.reports: dict[PeerID, TallyReport] = {}
        self.joiners: dict[PeerID, JoinWanted] = {}
        self.coverage = Coverage(settings.stages, self.full)
        self.plan: HostPlan | None = None
        self._insisting: set[PeerID] = set()
        """The members that this leader has admitted to a stage of their operators' choice."""
        self._reserved_until_s = -math.inf
        self._unstaffed_s = -math.inf
        """When a stage last lacked a host."""
        self._detector = detector
        self._record = Record(index=0, step=0, lead=me, members=())
        self._view = View(())
        self._staffing = Staffing((), stages=settings.stages, step=0)
        self._balance = Balance(settings.rebalance_s)
        self._speeds: dict[PeerID, float] = {}
        self._ratings: dict[PeerID, Rating] = {}
        self._backoff = Backoff(settings.silence_s)
        self._fetch_backoff = Backoff(settings.silence_s)
        self._fences = Backoff(settings.silence_s, doublings_max=_FENCE_DOUBLINGS_MAX)
        self._distrust = Backoff(_DISTRUST_SILENCES * settings.silence_s)
        self._found_false: set[PeerID] = set()
        self._accused_at: dict[PeerID, int] = {}

    @cached_property
    def full(self) -> int:
        """The set of all training microbatches of a step."""
        return (1 << self.settings.microbatches) - 1

    # --- reports ---

    def begin(self, now_s: float, record: Record, *, fresh_step: bool) -> None:
        """Update the state for the members of a new record."""
        before = self._view
        view = record.view
        if not self._is_staffed(before):
            self._unstaffed_s = now_s
        self._record = record
        self._view = view
        if len(view) > len(before):
            self._reserved_until_s = now_s + _RESERVED_S
        for member in view.members:
            if member.since == record.index:  # clear any suspicion of its earlier membership
                self._detector.heard(now_s, member.peer)
                self._backoff.let_in(now_s, member.peer)
                report = self.reports.get(member.peer)
                if report is not None and report.broken and not report.synced:
                    self._fetch_backoff.let_in(now_s, member.peer)
                if member.peer in before:
                    self._fences.let_in(now_s, member.peer)
        self._ratings = self._ratings_in(view)
        asked = {peer for peer, join in self.joiners.items() if join.insists}
        self._insisting = {p for p in (self._insisting - self.joiners.keys()) | asked if p in view}
        self.joiners = {p: j for p, j in self.joiners.items() if not self.is_admitted(p, j)}
        self._speeds = {p: speed for p, speed in self._speeds.items() if p in view}
        reports = {} if fresh_step else self.reports
        self.reports = {
            peer: report
            for peer, report in reports.items()
            if (found := view.find(peer)) is not None and report.index >= found.since
        }
        self._recount()

    def _recount(self) -> None:
        """Rebuild the staffing and the coverage from the reports.

        Disputed tallies are added last, so that they do not become the first claim.
        """
        statuses = (self._status(member) for member in self._view.members)
        self._staffing = Staffing(
            statuses,
            stages=self.settings.stages,
            step=self._record.step,
            term=self._record.epoch,
            first_step=self.settings.first_step,
            hosts_wanted=self.settings.hosts_wanted,
        )
        disputed = self.coverage.disputed
        self.coverage = Coverage(self.settings.stages, self.full)
        for later in (False, True) if disputed else (False,):
            for member in self._view.hosts:
                report = self.reports.get(member.peer)
                if report is not None and (member.peer in disputed) is later:
                    self.coverage.add(member, unpack_ids(report.counted))

    def take_report(self, member: Member, report: TallyReport) -> None:
        """Record a member's report."""
        self.reports[member.peer] = report
        if not member.is_spare:
            self.coverage.add(member, unpack_ids(report.counted))
        self._staffing.put(self._status(member))

    def is_news(self, before: TallyReport | None, report: TallyReport) -> bool:
        """Return whether a report may require a decision. Most only extend a tally or confirm that a member is alive."""
        if before is None:
            if report.leaving or report.broken or len(self.reports) == len(self._view):
                return True
        elif _situation(before) != _situation(report):
            return True
        return bool(self.coverage.disputed)

    def take_speed(self, peer: PeerID, message: Speed) -> None:
        member = self._view.find(peer)
        if member is not None and member.stage == message.stage:
            self._speeds[peer] = message.microbatches_per_second
            self._staffing.put(self._status(member))

    def _status(self, member: Member) -> MemberStatus:
        """Return a member's status."""
        report = self.reports.get(member.peer)
        speed = self._speeds.get(member.peer)
        if report is None or report.index < member.since:
            return unknown(member, speed)
        counted = unpack_ids(report.counted).bit_count()
        return MemberStatus(
            member,
            synced=report.synced,
            leaving=report.leaving,
            counted=counted,
            speed=speed,
            fits=report.fits,
            flops=report.flops,
        )

    def tallies(self) -> tuple[MemberTally, ...]:
        """Return the undisputed, non-empty tallies."""
        disputed = self.coverage.disputed
        reports = ((p, self.reports.get(p)) for p in self._view if p not in disputed)
        return tuple(MemberTally(p, r.counted) for p, r in reports if r is not None and r.counted)

    def counted_by(self, peer: PeerID) -> int:
        """Return the number of microbatches that a member has reported."""
        report = self.reports.get(peer)
        return unpack_ids(report.counted).bit_count() if report is not None else 0

    def lost_stages(self) -> list[int]:
        """List the stages whose state no member has, except those with a member that has not reported yet."""
        unheard = {m.stage for m in self._view.members if m.peer not in self.reports}
        return [s for s in self._staffing.stateless() if s not in unheard]

    # --- admissions ---

    def is_admitted(self, peer: PeerID, join: JoinWanted) -> bool:
        member = self._view.find(peer)
        return member is not None and member.incarnation == join.incarnation

    def knock(self, now_s: float, peer: PeerID, join: JoinWanted) -> bool:
        """Record a request to join, and return whether it may change the membership."""
        if not self._distrust.may_come(now_s, peer):
            return False
        if len(self.joiners) < _JOINERS_MAX and self._backoff.may_come(now_s, peer):
            self.joiners[peer] = join
        return True

    # --- removals ---

    def distrust(self, now_s: float, peer: PeerID) -> None:
        """Mark a member for temporary eviction, because its results differ from the others'."""
        self._distrust.let_in(now_s, peer)
        self._found_false.add(peer)

    def accuse(self, now_s: float, peers: Collection[PeerID]) -> None:
        """Record the members whose gradients were rejected. The first rejection may be an accident, and the second evicts."""
        step = self._record.step
        recent = {p: at for p, at in self._accused_at.items() if step - at < _ACCUSED_STEPS}
        for peer in sorted(recent.keys() & peers):
            self.distrust(now_s, peer)
        self._accused_at = recent | dict.fromkeys(peers, step)

    def unresponsive(self, now_s: float) -> set[PeerID]:
        """Return the members to remove now: those that are silent, have restarted, or produced wrong results."""
        gone = {
            member.peer
            for member in self._view.members
            if member.peer != self.me and self._detector.suspects(now_s, member.peer)
        }
        if self.joiners:
            gone |= {p for p in self.joiners if p in self._view}
        for peer in sorted(self._found_false):
            if not self._distrust.may_come(now_s, peer) and self.is_replaceable(peer, gone):
                gone.add(peer)
        return gone

    def is_replaceable(self, peer: PeerID, gone: Collection[PeerID] = ()) -> bool:
        """Return whether a member's stage keeps its state without that member and those in `gone`."""
        member = self._view.find(peer)
        if member is not None and member.is_spare:
            return True
        replicas = self._staffing.staying(member.stage) if member is not None else ()
        return any(s.synced and s.member.peer not in (peer, *gone) for s in replicas)

    def can_decide_without(self, peers: Collection[PeerID]) -> bool:
        return not peers or self._view.is_quorum([p for p in self._view if p not in peers])

    def can_staff_without(self, gone: Collection[PeerID]) -> bool:
        stages = {m.stage for m in self._view.hosts if m.peer not in gone}
        return len(stages) == self.settings.stages

    def contribute(self, gone: set[PeerID]) -> bool:
        """Return whether the step needs any member in `gone`, for its tally or to keep a stage staffed."""
        counted = any(p in gone and report.counted for p, report in self.reports.items())
        return counted or not self.can_staff_without(gone)

    def must_stay(self, leaving: Collection[PeerID]) -> set[PeerID]:
        """Return the leaving members whose stage's state no remaining member has."""
        found = [m for p in leaving if (m := self._view.find(p)) is not None]
        return {m.peer for m in found if not self._staffing.may_leave(self._status(m))}

    def free_to_leave(self, *, gone: Collection[PeerID], step: int) -> list[PeerID]:
        """Return the leaving members whose state of `step` is also held by others. Members in `gone` do not count as holders."""
        leaving = [
            p
            for p, report in self.reports.items()
            if report.leaving and p in self._view and p not in gone
        ]
        if not leaving:
            return []
        nobody_stays = all(p in gone or p in leaving for p in self._view)
        if nobody_stays and self.joiners:
            return []  # a joining peer may take over their state
        staying = (member for member in self._view.members if member.peer not in gone)
        staffing = self._staffing.of(staying, step=step)
        found = ((p, self._view.find(p)) for p in leaving)
        return [p for p, m in found if m is not None and staffing.may_leave(self._status(m))]

    def leaving_now(self, gone: Collection[PeerID]) -> set[PeerID]:
        """Return the members to release before the step ends: those that counted nothing, or all if none stays to finish it."""
        free = set(self.free_to_leave(gone=gone, step=self._record.step))
        if len(free) == len(self._view):
            return free
        return {peer for peer in free if not self.reports[peer].counted}

    # --- fences ---

    def to_fence(self, now_s: float, *, is_stuck: bool) -> set[PeerID]:
        """Return the members to fence now.

        A recently fenced member backs off exponentially, with its claims excluded, because it could otherwise abort
        every all-reduce with a new failure or claim. It is fenced at once if the all-reduce is stuck.
        """
        useless = self.coverage.disputed | self.broken()
        if not is_stuck:
            useless = {peer for peer in useless if self._fences.may_come(now_s, peer)}
        return useless | self.starved(now_s)

    def broken(self) -> set[PeerID]:
        """Return the members whose gradient is unusable."""
        return {
            peer
            for peer, report in self.reports.items()
            if report.broken and report.synced and peer in self._view
        }

    def starved(self, now_s: float) -> set[PeerID]:
        """Return the joining peers whose fetch failed although a replica still has the state.

        A fetch may fail immediately, so repeated failures back off exponentially.
        """
        starved = set()
        for peer, report in self.reports.items():
            member = self._view.find(peer)
            if report.broken and not report.synced and member is not None:
                sources = (self.reports.get(m.peer) for m in self._view.replicas(member.stage))
                fetchable = any(source is not None and source.synced for source in sources)
                if fetchable and self._fetch_backoff.may_come(now_s, peer):
                    starved.add(peer)
        return starved

    # --- moves ---

    @property
    def _awaits_recut_hosts(self) -> bool:
        settings = self.settings
        is_recut = bool(settings.hosts_wanted and settings.expected_hosts)
        return is_recut and self._record.step == settings.first_step

    def to_move(self, now_s: float, gone: set[PeerID], *, replicas: int) -> dict[PeerID, int]:
        """Choose the moves that cannot wait for the end of a step.

        A member moves to a stage that is short of replicas only when all have reported.
        """
        if relieved := self._staffing.relieved() - self._insisting - gone:
            return dict.fromkeys(sorted(relieved), SPARE)
        leaving = any(report.leaving for report in self.reports.values())
        unstaffed = not self._view.staffed(self.settings.stages, replicas)
        needs_no_donor = self.settings.copies or self._record.step == self.settings.first_step
        if not (leaving or (unstaffed and needs_no_donor)) or gone or self.joiners:
            return {}
        if len(self.reports) < len(self._view):
            return {}
        if self._awaits_recut_hosts and now_s < self._reserved_until_s:
            return {}
        move = self._staffing.rescue(replicas=replicas, copies=self.settings.copies)
        return dict([move]) if move is not None else {}

    def _to_move_after_step(self, now_s: float, gone: set[PeerID]) -> dict[PeerID, int]:
        """Choose the moves at the end of a step, when all gradients are reset and no work is lost."""
        if self.joiners:  # joining peers are placed where they are needed most
            return {}
        move = self._staffing.reinforce()
        if move is not None:
            return dict([move])
        if self.plan and not gone and (moves := self._staffing.moves_towards(self.plan)):
            return moves
        if not self._balance.is_due(now_s):
            return {}
        staying = [m for m in self._view.members if m.peer not in gone]
        return self._balance.moves(now_s, self._staffing.of(staying, step=self._record.step))

    # --- the members of the next record ---

    def after_step(self, now_s: float, gone: set[PeerID]) -> tuple[Member, ...]:
        """Return the members after the record that commits the step."""
        moved = self._to_move_after_step(now_s, gone)
        index = self._record.index + 1
        return tuple(changed(self._view.members, index, gone=gone, fenced=set(), moved=moved))

    def after_changes(
        self, now_s: float, gone: set[PeerID], fenced: set[PeerID], moved: dict[PeerID, int]
    ) -> tuple[Member, ...]:
        """Return the members after a view record, including the joining peers."""
        index = self._record.index + 1
        members = changed(self._view.members, index, gone=gone, fenced=fenced, moved=moved)
        staffing = self._staffing.of(members, step=self._record.step)
        # Former hosts come first, or others would take their stages without the state.
        for peer in sorted(self.joiners, key=lambda peer: (not self.joiners[peer].holds, peer)):
            join = self.joiners[peer]
            if len(members) < MEMBERS_MAX:
                stage = staffing.stage_for(join)
                if self._awaits_recut_hosts and not join.insists:
                    stage = stage if peer in self.settings.expected_hosts else SPARE
                member = Member(peer, join.incarnation, stage, index)
                members.append(member)
                staffing.put(unknown(member))
        members.sort(key=lambda member: member.peer)
        return tuple(self._matched(now_s, members))

    def _matched(self, now_s: float, members: list[Member]) -> list[Member]:
        """Return the members after the moves by speed, if training is about to start with them."""
        settings = self.settings
        view = View(tuple(members))
        has_begun = self._record.step != settings.first_step or self.coverage.begun
        if has_begun or not self._is_staffed(view):
            return members
        ratings = self._ratings_in(view)
        moving = partial(changed, index=self._record.index + 1, gone=set(), fenced=set())
        is_first = not self._is_staffed(self._view)
        if is_first and settings.speeds:
            members = moving(members, moved=moves_by_speed(view.hosts, ratings, settings.speeds))
        is_early = is_first or now_s < self._unstaffed_s + _TOGETHER_S
        moves = replacements(members, ratings, settings.speeds) if is_early else {}
        return moving(members, moved=moves)

    def _is_staffed(self, view: View) -> bool:
        return view.staffed(self.settings.stages, self.settings.replicas_to_start)

    def _ratings_in(self, view: View) -> dict[PeerID, Rating]:
        """A member that was just admitted has not reported yet, so ratings outlast their messages."""
        if not (self.settings.speeds or self.settings.hosts_wanted):
            return {}
        messages = self.reports | self.joiners
        ratings = self._ratings | {peer: Rating(m.flops, m.fits) for peer, m in messages.items()}
        return {peer: each for peer, each in ratings.items() if each.flops and peer in view}


def changed(
    members: Sequence[Member],
    index: int,
    *,
    gone: set[PeerID],
    fenced: set[PeerID],
    moved: dict[PeerID, int],
) -> list[Member]:
    """Return the members after record `index`. Those that are fenced or moved get it as their `since`."""
    found = []
    for member in members:
        if member.peer in gone:
            continue
        if member.peer in moved or member.peer in fenced:
            stage = moved.get(member.peer, member.stage)
            found.append(Member(member.peer, member.incarnation, stage, index))
        else:
            found.append(member)
    return found


def _situation(report: TallyReport) -> tuple[bool, bool, bool]:
    """Return a report's status flags."""
    return report.synced, report.leaving, report.broken
