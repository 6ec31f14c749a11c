"""The leader: assigns work, tracks coverage, starts the all-reduce, proposes the next record and counts the accepts.

Rules:
  - A leader proposes at most one record per (index, ballot). Everything before the proposal can be abandoned safely.
  - It proposes a step record only when every member has reported Reduced, with equal hashes per stage. It proposes a
    view record when members must be removed (silent, leaving) or changed (admitted, fenced, moved).
  - It has no durable state: tallies, leases and evaluations are rebuilt from the messages that peers repeat.

    ASSIGNING --all covered--> REDUCING --all reduced--> PROPOSING --quorum accepted--> decided
        '------- members must change --------------------^
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from murmura.protocols.core import Blame, Send
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import Effect, LedgerSettings
from murmura.protocols.pipeline.members.failure_detector import FailureDetector
from murmura.protocols.pipeline.members.membership import Membership
from murmura.protocols.pipeline.members.placement import HostPlan
from murmura.protocols.pipeline.messages import (
    Accept,
    Accepted,
    Evaluated,
    Heartbeat,
    JoinWanted,
    Lease,
    Reduce,
    Reduced,
    ReduceStuck,
    Speed,
    TallyReport,
    WorkWanted,
)
from murmura.protocols.pipeline.progress import ProgressReport
from murmura.protocols.pipeline.steps.leases import Leases, first_generation
from murmura.protocols.pipeline.steps.reducers import Reducers
from murmura.protocols.pipeline.steps.stalls import STALL_ROUND, StallClock
from murmura.protocols.pipeline.view import (
    LOSS_MAX,
    Ballot,
    Member,
    Record,
    View,
    pack_ids,
    unpack_ids,
)

_MEMBER_COST_S: Final = 0.01
"""The approximate cost of a record per member: with ten thousand, the leader sends 1.2 MB to each at 1 Gb/s. A large
swarm has constant churn, so membership changes are batched until the previous record has been sent."""
_TAIL: Final = 0.002
"""The share of a step below which nearly all members are idle, so that unresponsive ones are removed sooner."""
_MANY_MEMBERS: Final = 128
_REPEAT_S: Final = 3.0
"""The delay before Reduce is repeated. It doubles each time. One lost message must not hold up
the other members."""

LeaderMessage: TypeAlias = (
    TallyReport | WorkWanted | Evaluated | JoinWanted | Reduced | ReduceStuck | Accepted | Speed
)


class Phase(enum.Enum):
    """The leader's progress toward the next record."""

    ASSIGNING = "assigning work"
    REDUCING = "reducing gradients"
    PROPOSING = "proposing"


class Leader:
    """The leader role of a member. It lasts as long as this peer leads, across records.

    Args:
      detector: The failure detector, shared with the member role.
    """

    def __init__(self, me: PeerID, settings: LedgerSettings, detector: FailureDetector) -> None:
        self.me = me
        self.settings = settings
        self.ballot = Ballot(0, me)
        self.phase = Phase.ASSIGNING
        self.leases = Leases(0, generation=0, known=True, all_ids=0, grace_s=0.0)
        self.evaluated: dict[int, float] = {}
        self._detector = detector
        self._pace = 1
        self._beat_at_s = -math.inf
        self._ungreeted: set[PeerID] = set()
        """The members admitted since the last tick. They expect the fast pace until a heartbeat announces the current one."""
        self._trainers = FailureDetector(
            settings.silence_s, detector.is_relayed, settings.backlog_s
        )
        self._record = Record(index=0, step=0, lead=me, members=())
        self._view = View(())
        self._digest = b""
        self._members = Membership(me, settings, detector)
        self._reducers = Reducers(me, self._view, stages=settings.stages)
        self._stall = StallClock(settings)
        self._reduce_since_s = 0.0
        self._repeat_at_s = math.inf
        self._proposal: Record | None = None
        self._accepted: set[PeerID] = set()
        self._decided: Record | None = None
        self._assign_from_s = 0.0
        self._host_trained_s = -math.inf
        """When a host's trainer last held or requested work."""
        self._has_result = False
        """A microbatch has passed all stages under this leader."""
        self._changed_at_s = -math.inf
        self._holds_back = self._urgent = False
        """Whether a membership change is being batched, and whether a lost member shortens that wait."""
        self.heard_too_few = False
        """Too many members are silent for the others to decide anything."""
        self.stopped = False
        """This node is shutting down, so it starts no all-reduce that it would not take part in."""
        self.held = False
        """The owner is recutting the stages, so no all-reduce starts."""

    # --- interface to the member role ---

    @property
    def calm(self) -> bool:
        """Whether there is no work and no record to decide."""
        return self.phase is Phase.ASSIGNING and not (self.leases.held() or self._members.joiners)

    @property
    def wake_at_s(self) -> float:
        """When the next retry or batched membership change is due, or inf if there is none."""
        if self.phase is Phase.REDUCING:
            return self._repeat_at_s
        return self._changes_due_s() if self._holds_back else math.inf

    def begin(
        self,
        now_s: float,
        record: Record,
        view: View,
        digest: bytes,
        ballot: Ballot,
        *,
        elected: bool = False,
        inherited: Record | None = None,
    ) -> list[Effect]:
        """Start leading the record after `record`.

        Args:
          elected: This node took over from another leader, whose leases are unknown.
          inherited: The record that a promise obliges this leader to propose.
        """
        fresh_step = record.step + 1 != self.leases.step
        if any(peer not in view for peer in self._view):
            self._stall.member_left(now_s)
        self._ungreeted |= {m.peer for m in view.members if m.since == record.index} - {self.me}
        self._record = record
        self._view = view
        self._digest = digest
        self.ballot = ballot
        self._detector.watch(now_s, (member.peer for member in view.members))
        self._members.begin(now_s, record, fresh_step=fresh_step)
        if fresh_step:
            self._open_step(now_s, record.step + 1, elected=elected)
        self.leases.raise_generation(first_generation(record.index, ballot.round))
        self._assign_from_s = now_s + 2 * self.settings.heartbeat_s if elected else now_s
        collects = not record.commits_step and len(view) >= _MANY_MEMBERS
        self._changed_at_s = now_s if collects else -math.inf
        self.phase = Phase.ASSIGNING
        self._reducers = Reducers(self.me, View(view.hosts), stages=self.settings.stages)
        self._accepted = set()
        self._proposal = None
        self.heard_too_few = False
        if inherited is not None:
            return self._propose(inherited)
        # An unelected leader is named by the record, which all members are about to receive.
        return self._heartbeats() if elected else []

    def _open_step(self, now_s: float, step: int, *, elected: bool) -> None:
        self._stall.open_step(now_s, from_start=not elected)
        trainers = self.leases.trainers()
        ids = self.settings.microbatches + self.settings.evaluation_microbatches
        self.leases = Leases(
            step,
            generation=0,
            known=not elected,
            all_ids=(1 << ids) - 1,
            grace_s=2 * self.settings.heartbeat_s,
            lease_s=self.settings.lease_s,
        )
        for trainer in trainers:
            self.leases.renew(now_s, trainer, 0, 0)
        self.evaluated = {}

    def took_over(self, now_s: float) -> list[Effect]:
        """Remove the suspected members after an election, before a slower heartbeat gives them more time."""
        return self._review(now_s)

    def received(self, now_s: float, peer: PeerID, message: LeaderMessage) -> list[Effect]:
        """Handle a message addressed to the leader."""
        match message:
            case TallyReport():
                return self._take_report(now_s, peer, message)
            case WorkWanted():
                return self._assign(now_s, peer, message)
            case Evaluated():
                return self._take_evaluation(now_s, peer, message)
            case JoinWanted():
                return self._take_joiner(now_s, peer, message)
            case Reduced():
                return self._take_reduced(now_s, peer, message)
            case ReduceStuck() if message.ballot.round == STALL_ROUND:
                return self._take_complaint(now_s, peer, message.peer)
            case ReduceStuck():
                return self._take_stuck(peer, message)
            case Accepted():
                return self._take_accepted(peer, message)
            case Speed():
                self._members.take_speed(peer, message)
                return []

    def progressed(self, now_s: float, peer: PeerID, report: ProgressReport) -> None:
        """Extend the leases or the all-reduce for which a member reports progress."""
        if peer not in self._view or report.index != self._record.index:
            return
        self._extend_leases(now_s, unpack_ids(report.working))
        if self.phase is Phase.REDUCING:
            byte_count = min(report.reduced_bytes, self.settings.reduce_bytes_max)
            self._reducers.advanced(now_s, peer, byte_count, since_s=self._reduce_since_s)

    def peer_down(self, now_s: float, peer: PeerID) -> list[Effect]:
        """Handle the transport's loss of a peer."""
        self._forget_trainer(peer)
        return self._review(now_s)

    def distrust(self, now_s: float, peer: PeerID) -> list[Effect]:
        """Temporarily evict a member whose results differ from the others'."""
        self._members.distrust(now_s, peer)
        return self._review(now_s)

    def follow(self, plan: HostPlan | None) -> None:
        """Move members at the ends of the coming steps, until the plan is met or replaced."""
        self._members.plan = plan

    def _forget_trainer(self, trainer: PeerID) -> None:
        self.leases.expire(trainer)
        self._trainers.forget(trainer)

    def tick(self, now_s: float) -> list[Effect]:
        """Send heartbeats, repeat unanswered requests, and check for members to remove."""
        self._trainers.look(now_s)
        for trainer in self.leases.trainers():
            if self._trainers.suspects(now_s, trainer):
                self._forget_trainer(trainer)
        effects = self._beat(now_s)
        if self.phase is Phase.REDUCING and now_s >= self._repeat_at_s:
            self._repeat_at_s = now_s + self._pause_s(now_s)
            effects += self._ask_to_reduce()
        if self.phase is Phase.PROPOSING and self._proposal is not None:
            effects += self._ask_accepts(self._proposal)
        return effects + self._review(now_s)

    def take_decided(self) -> Record | None:
        """Return a record that has just been decided, once."""
        decided = self._decided
        self._decided = None
        return decided

    def audience(self, decided: Record) -> list[PeerID]:
        """Return the recipients of a decided record: old and new members, and trainers."""
        peers = {member.peer for member in self._view.members}
        peers |= {member.peer for member in decided.members}
        peers |= set(self.leases.trainers())
        return sorted(peers)

    def must_stay(self, peer: PeerID) -> bool:
        """Return whether a leaving member must stay, because no remaining member has its stage's state."""
        report = self._members.reports.get(peer)
        return report is not None and report.leaving and peer in self._members.must_stay([peer])

    def lost_stages(self) -> list[int]:
        """List the stages whose state no member has."""
        return self._members.lost_stages()

    def waiting_for(self) -> str:
        """Describe what the next record is waiting for."""
        if self.heard_too_few:
            return "a majority of the members to respond"
        if self.phase is Phase.PROPOSING:
            return f"accepts from {len(self._view) - len(self._accepted)} members"
        if self.phase is Phase.REDUCING:
            return f"{len(self._view.hosts) - len(self._reducers.done)} members to reduce"
        if not self._view.staffed(self.settings.stages, self._replicas_needed()):
            return self._view.shortage(self.settings.stages)
        lost = self.lost_stages()
        if lost:
            return f"a peer that holds the state of stages {lost} at step {self._record.step}"
        needed = self._needed().bit_count()
        return "1 microbatch" if needed == 1 else f"{needed} microbatches"

    # --- work ---

    def _replicas_needed(self) -> int:
        """Return the replicas required per stage: `replicas_to_start` until work has started, and then one."""
        begun = self._record.step > self.settings.first_step or self._members.coverage.begun
        return 1 if begun else self.settings.replicas_to_start

    def _evaluating(self) -> bool:
        """Whether the parameters of the last committed step are to be evaluated."""
        every = self.settings.evaluate_every
        return every > 0 and self._record.step % every == 0

    def _done_everywhere(self) -> int:
        return self._members.coverage.done

    def _needed(self) -> int:
        """Return the remaining work: training microbatches that some stage has not counted, and then validation microbatches."""
        needed = self._members.full & ~self._done_everywhere()
        if self._evaluating():
            for index in range(self.settings.evaluation_microbatches):
                if index not in self.evaluated:
                    needed |= 1 << (self.settings.microbatches + index)
        return needed

    def _assign(self, now_s: float, trainer: PeerID, wanted: WorkWanted) -> list[Effect]:
        self._trainers.heard(now_s, trainer)
        if wanted.step != self.leases.step:
            self.leases.renew(now_s, trainer, 0, 0)  # so that a lagging trainer gets records
            return [Send(trainer, Heartbeat(self._record.index, self._digest, self.ballot))]
        known = self.settings.microbatches + self.settings.evaluation_microbatches
        holding = unpack_ids(wanted.holding) & ((1 << known) - 1)
        lost = self.leases.renew(now_s, trainer, holding, wanted.seen)
        slots = 0 if self._leaves_work_to_hosts(now_s, trainer) else wanted.slots
        ids, generation, fresh = self._assign_to(now_s, trainer, slots)
        if not (ids or lost):
            return []
        lease = Lease(
            self._record.index,
            self.leases.step,
            generation,
            pack_ids(ids),
            fresh,
            pack_ids(lost),
            () if fresh else self._members.coverage.holders(ids & self._members.full),
        )
        return [Send(trainer, lease)]

    def _leaves_work_to_hosts(self, now_s: float, trainer: PeerID) -> bool:
        """A spare's link would delay its microbatches, so it trains only if no host can."""
        if (member := self._view.find(trainer)) is None:
            return False
        if not member.is_spare:
            self._host_trained_s = now_s
        patience_s = 2 * self.settings.calm_pace * self.settings.heartbeat_s
        return member.is_spare and now_s < self._host_trained_s + patience_s

    def _assign_to(self, now_s: float, trainer: PeerID, slots: int) -> tuple[int, int, bool]:
        """Lease microbatches to a trainer, or none if the step is not open for work."""
        if self.phase is not Phase.ASSIGNING or self._record.step >= self.settings.steps:
            slots = 0
        if now_s < self._assign_from_s or not self._view.staffed(
            self.settings.stages, self._replicas_needed()
        ):
            slots = 0
        return self.leases.assign(now_s, trainer, slots, self._needed() if slots else 0)

    def _take_evaluation(self, now_s: float, trainer: PeerID, message: Evaluated) -> list[Effect]:
        """Record the loss of a validation microbatch, if its sender holds the lease."""
        bit = self.settings.microbatches + message.microbatch
        known = message.microbatch < self.settings.evaluation_microbatches
        if message.step != self.leases.step or not known:
            return []
        if self.leases.held_by(trainer) >> bit & 1:
            self.evaluated.setdefault(message.microbatch, message.loss)
            self._note_result(now_s)
        return self._review(now_s)

    def _note_result(self, now_s: float) -> None:
        """The first step is leased while its hosts still load, which is no trainer's delay."""
        if not self._has_result and self._record.step == self.settings.first_step:
            self._extend_leases(now_s, self.leases.held())
        self._has_result = True

    def _extend_leases(self, now_s: float, ids: int) -> None:
        self.leases.extend(now_s, ids, min(self.settings.work_s_max, self._stall.limit_s))

    def _take_report(self, now_s: float, peer: PeerID, report: TallyReport) -> list[Effect]:
        member = self._view.find(peer)
        if member is None or not member.since <= report.index <= self._record.index:
            return []
        if report.step != self._record.step + 1:
            knows = report.index == self._record.index
            return [Blame(peer, "reported a step that does not match its record")] if knows else []
        if member.is_spare:
            report = replace(report, counted=b"", synced=False, broken=False)
        counted = unpack_ids(report.counted)
        if counted & ~self._members.full:
            return [Blame(peer, "counted microbatches that the step does not have")]
        before = self._members.reports.get(peer)
        if peer in self._reducers.done and (before is None or before.counted != report.counted):
            return []  # its gradient is frozen, so a different report is late or false
        if before == report:
            return []  # no new information; the tick handles timeouts
        if counted and not report.synced:
            # If believed, it could commit a step that no member applied (seed 513).
            return self._dispute(now_s, member, "counted without the state of its stage")
        taken_back = unpack_ids(before.counted) & ~counted if before is not None else 0
        if taken_back and before is not None:
            # Tallies only grow between fences. A subset is a reordered report, and anything else is false.
            if not counted & ~unpack_ids(before.counted):
                return []
            return self._dispute(now_s, member, "retracted microbatches that it had reported")
        self._members.take_report(member, report)
        if counted:
            self._note_result(now_s)
        self._stall.counted(now_s, self._needed().bit_count())
        effects: list[Effect] = []
        if report.leaving and peer != self.me and self.must_stay(peer):
            effects.append(Send(peer, self._heartbeat(stay=True)))
        due = self._holds_back and now_s >= self._changes_due_s()
        complete = self.phase is Phase.ASSIGNING and self._ready()
        news = due or complete or self._members.is_news(before, report)
        return effects + (self._review(now_s) if news else [])

    def _take_complaint(self, now_s: float, trainer: PeerID, awaited: PeerID) -> list[Effect]:
        """Evict the member that a stalled step waits for, if another replica can do its work."""
        upheld = (
            self.phase is Phase.ASSIGNING
            and awaited != self.me
            and self.leases.held_by(trainer) & self._needed()
            and self._members.is_replaceable(awaited)
            and self._stall.upholds(now_s, trainer)
        )
        return self.distrust(now_s, awaited) if upheld else []

    def _dispute(self, now_s: float, member: Member, reason: str) -> list[Effect]:
        """Exclude a member's tally, blame it, and have it fenced."""
        self._members.coverage.dispute(member)
        return [Blame(member.peer, reason), *self._review(now_s)]

    # --- members ---

    def _take_joiner(self, now_s: float, peer: PeerID, join: JoinWanted) -> list[Effect]:
        if self._members.is_admitted(peer, join):
            return [Send(peer, Heartbeat(self._record.index, self._digest, self.ballot))]
        return self._review(now_s) if self._members.knock(now_s, peer, join) else []

    def _review(self, now_s: float) -> list[Effect]:
        """Decide whether to change the membership, reduce, or keep waiting."""
        if self.phase is Phase.PROPOSING:
            # A proposal cannot be withdrawn, even if the members that it needs have gone since.
            awaited = self._members.unresponsive(now_s) - self._accepted
            self.heard_too_few = not self._members.can_decide_without(awaited)
            return []
        if self._hold_back(now_s, urgent=True):  # assume urgency until the members are checked
            return []
        gone = self._members.unresponsive(now_s)
        if self._hold_back(now_s, urgent=bool(gone)):
            return []
        late = (
            self._reducers.late(self._members.coverage.disputed)
            if self._reduces_for_too_long(now_s)
            else set()
        )
        if self._members.can_decide_without(gone | late):
            gone = gone | late
            late = set()
        elif not self._members.can_decide_without(gone):
            # The rest are no quorum. The silent ones may only be partitioned, and removing them would end the run.
            self.heard_too_few = True
            self._reduce_since_s = now_s  # members that return get the full time to reduce
            return []
        self.heard_too_few = False
        if self.phase is Phase.REDUCING:
            gone = {peer for peer in gone if self._is_host(peer)}  # no all-reduce waits for a spare
            removed = gone if self._members.can_staff_without(gone) else set()
            if self._reducers.all_but(removed):
                return self._conclude(now_s, removed)
            if gone and not self._are_missed(now_s, gone):
                self._reducers.given_up = gone
                return []
        fenced = self._members.to_fence(now_s, is_stuck=self._is_stuck(now_s)) | (late - gone)
        let_go: set[PeerID] = set()
        moved: dict[PeerID, int] = {}
        joining = False
        if self.phase is Phase.ASSIGNING:
            if self._ready() and not (fenced or self._members.contribute(gone)):
                # Other joins and departures happen with the step's record, or right after it.
                return self._start_reduce(now_s)
            let_go = self._members.leaving_now(gone)
            if not self.held:  # its hosts are about to leave for the new stages
                moved = self._members.to_move(
                    now_s, gone | let_go, replicas=self._replicas_needed()
                )
            joining = bool(self._members.joiners)
        if gone or let_go or fenced or moved or joining:
            return self._propose_view(now_s, gone, fenced, moved, let_go)
        return []

    def _is_host(self, peer: PeerID) -> bool:
        member = self._view.find(peer)
        return member is not None and not member.is_spare

    def _hold_back(self, now_s: float, *, urgent: bool) -> bool:
        self._urgent = urgent
        self._holds_back = now_s < self._changes_due_s()
        return self._holds_back

    def _changes_due_s(self) -> float:
        """Return when the membership may change again. Changes are batched, but the wait for removing lost members (*urgent*)
        shrinks as the step nears its end, and a complete step does not wait."""
        if self.phase is not Phase.ASSIGNING or self._changed_at_s == -math.inf:
            return -math.inf
        missing = self._needed().bit_count() / (_TAIL * self.settings.microbatches)
        share = min(1.0, missing) if self._urgent or not missing else 1.0
        return self._changed_at_s + share * _MEMBER_COST_S * len(self._view)

    def _reduces_for_too_long(self, now_s: float) -> bool:
        since_s = max(self._reduce_since_s, self._reducers.advanced_s)
        late = now_s - since_s > self.settings.reduce_s
        return late and self.phase is Phase.REDUCING

    def _is_stuck(self, now_s: float) -> bool:
        """Return whether the all-reduce cannot finish without intervention."""
        incomplete = self.phase is Phase.REDUCING and not self._members.coverage.complete
        return incomplete or self._reduces_for_too_long(now_s)

    def _propose_view(
        self,
        now_s: float,
        gone: set[PeerID],
        fenced: set[PeerID],
        moved: dict[PeerID, int],
        let_go: set[PeerID],
    ) -> list[Effect]:
        members = self._members.after_changes(now_s, gone | let_go, fenced, moved)
        record = Record(
            index=self._record.index + 1,
            epoch=self._record.epoch,
            forks=self._record.forks,
            began=self._record.began,
            step=self._record.step,
            lead=self._successor(members),
            members=members,
            let_go=tuple(sorted(let_go)),
            previous=self._digest,
        )
        return self._propose(record)

    def _successor(self, members: Sequence[Member]) -> PeerID:
        """Return the next leader: this node, unless the record removes it or leaves it a spare."""
        peers = [m.peer for m in members if not m.is_spare] or [m.peer for m in members]
        return self.me if self.me in peers or not peers else peers[0]

    # --- the step ---

    def _ready(self) -> bool:
        return (
            not (self.stopped or self.held)
            and self._record.step < self.settings.steps
            and not self._needed()
            and self._view.staffed(self.settings.stages)
        )

    def _ask_to_reduce(self) -> list[Effect]:
        """Send Reduce to the members that have not finished reducing."""
        index = self._record.index + 1
        step = self._record.step + 1
        counted = {tally.peer: tally for tally in self._members.tallies()}
        messages = {}
        for stage in range(self.settings.stages):
            tallies = [counted[m.peer] for m in self._view.replicas(stage) if m.peer in counted]
            messages[stage] = Reduce(index, self.ballot, step, tuple(tallies))
        return [
            Send(m.peer, messages[m.stage])
            for m in self._view.hosts
            if m.peer not in self._reducers.done
        ]

    def _start_reduce(self, now_s: float) -> list[Effect]:
        self.phase = Phase.REDUCING
        self._reduce_since_s = now_s
        self._repeat_at_s = now_s + self._pause_s(now_s)
        return self._ask_to_reduce()

    def _pause_s(self, now_s: float) -> float:
        """Return the delay before Reduce is repeated to unfinished members."""
        return min(self.settings.heartbeat_s, max(_REPEAT_S, now_s - self._reduce_since_s))

    def _take_reduced(self, now_s: float, peer: PeerID, message: Reduced) -> list[Effect]:
        if (
            self.phase is not Phase.REDUCING
            or message.ballot != self.ballot
            or not self._is_host(peer)
        ):
            return []
        return self._review(now_s) if self._reducers.take(peer, message) else []

    def _are_missed(self, now_s: float, gone: Collection[PeerID]) -> bool:
        """Return whether the all-reduce waits for a lost member. Usually the others already have its contribution."""
        late = now_s - self._reduce_since_s > self.settings.silence_s
        return late or any(peer in gone for peer in self._reducers.stuck.values())

    def _conclude(self, now_s: float, gone: set[PeerID]) -> list[Effect]:
        """End the all-reduce. Propose the step without the members in `gone`, or a fence if a gradient is unusable."""
        useless = (
            self._members.broken() | self._members.starved(now_s) | self._reducers.in_disagreement()
        )
        if not self._members.coverage.complete:
            # Two members now claim the same microbatch.
            useless |= self._members.coverage.disputed
        if useless:
            self._members.accuse(now_s, self._reducers.accused())
            return self._propose_view(now_s, gone, useless - gone, {}, set())
        return self._propose(self._step_record(now_s, gone))

    def _take_stuck(self, peer: PeerID, message: ReduceStuck) -> list[Effect]:
        if (
            self.phase is Phase.REDUCING
            and message.ballot == self.ballot
            and self._is_host(peer)
            and self._is_host(message.peer)
        ):
            self._reducers.stuck[peer] = message.peer
        return []

    def _step_record(self, now_s: float, gone: set[PeerID]) -> Record:
        """Build the record that commits a step, which all members except those in `gone` have reduced."""
        losses = self.evaluated.values() if self._evaluating() else ()
        # Unlike the initial state, the state of this step cannot be rebuilt from the seed.
        let_go = set(self._members.free_to_leave(gone=gone, step=self._record.step + 1))
        members = self._members.after_step(now_s, gone | let_go)
        return Record(
            index=self._record.index + 1,
            epoch=self._record.epoch,
            forks=self._record.forks,
            began=self._record.began,
            step=self._record.step + 1,
            lead=self._successor(members),
            members=members,
            let_go=tuple(sorted(let_go)),
            reduced_at=self.ballot,
            tallies=self._members.tallies(),
            stages=self._reducers.commits(),
            loss=self._mean_loss(),
            held_out_loss=sum(losses) / len(losses) if losses else None,
            previous=self._digest,
        )

    def _mean_loss(self) -> float | None:
        """Return the mean loss per token, clamped to a record's range regardless of what the last stage reports.

        A lost member's losses are unknown, so the mean then covers only the other members' microbatches.
        """
        replicas = [member.peer for member in self._view.replicas(self.settings.stages - 1)]
        here = [peer for peer in replicas if peer in self._reducers.done]
        count = self.settings.microbatches
        if len(here) < len(replicas):
            count = sum(self._members.counted_by(peer) for peer in here)
        if not count:
            return None
        mean = sum(self._reducers.done[peer].loss_sum for peer in here) / count
        return max(-LOSS_MAX, min(LOSS_MAX, mean))

    # --- proposing ---

    def _propose(self, record: Record) -> list[Effect]:
        self.phase = Phase.PROPOSING
        self._proposal = record
        self._accepted = set()
        return self._ask_accepts(record)

    def _ask_accepts(self, record: Record) -> list[Effect]:
        accept = Accept(record.index, self.ballot, record)
        return [Send(m.peer, accept) for m in self._view.members if m.peer not in self._accepted]

    def _take_accepted(self, peer: PeerID, message: Accepted) -> list[Effect]:
        if message.ballot != self.ballot:
            return []  # a reply to this node's earlier ballot for this record
        self._accepted.add(peer)
        enough = 2 * len(self._accepted) >= len(self._view.voters)
        if enough and self._proposal is not None and self._view.is_quorum(self._accepted):
            self._decided = self._proposal
            self._proposal = None
        return []

    def _beat(self, now_s: float) -> list[Effect]:
        """Send heartbeats. The pace slows while there is no work, and a change of pace is sent at once."""
        pace = self.settings.calm_pace if self.calm else 1
        ungreeted = self._ungreeted
        self._ungreeted = set()
        if pace != self._pace:
            self._pace = pace
            self._detector.set_pace(now_s, pace)
            self._trainers.set_pace(now_s, pace)
        elif now_s < self._beat_at_s:
            return [Send(peer, self._heartbeat()) for peer in sorted(ungreeted) if pace > 1]
        # Schedule it slightly early, so that an early tick does not delay it by a whole interval.
        self._beat_at_s = now_s + (pace - 0.5) * self.settings.heartbeat_s
        return self._heartbeats()

    def _heartbeat(self, *, stay: bool = False) -> Heartbeat:
        return Heartbeat(self._record.index, self._digest, self.ballot, self._pace, stay)

    def _heartbeats(self) -> list[Effect]:
        peers = {member.peer for member in self._view.members} | set(self.leases.trainers())
        peers.discard(self.me)
        beat = self._heartbeat()
        stay = self._heartbeat(stay=True)
        leaving = [p for p, report in self._members.reports.items() if report.leaving]
        staying = self._members.must_stay(leaving)
        return [Send(peer, stay if peer in staying else beat) for peer in sorted(peers)]
