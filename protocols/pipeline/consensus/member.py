"""Consensus on records: one peer's role as non-member, member, candidate or leader.

Rules:
  - Each record is decided by single-decree Paxos among the members that the previous record names (Lamport, "Paxos Made
    Simple", 2001). The leader named in record n owns ballot round 0 of record n + 1, so it needs no promises. A member
    that suspects it takes a higher round.
  - A step record is proposed only when every member holds its stage's reduced gradient, so all can apply it.
  - Messages may be lost, late, repeated or reordered. A late one is answered with the records that its sender lacks.
  - A member accepts records only from members, and queries them when a peer listed in the DHT claims to know more.
    A non-member accepts them from peers listed in the DHT, and from the leader that these name.

    non-member --a record admits it--> member --suspects the leader--> candidate --quorum promised--> leader
        ^                               |  ^---------a record is learned-------------'                  |
        '----evicted, missed a step-----'                                                               '--> member

Invariant: within a term, members that follow the protocol never learn different records for one
index. Record n fixes the voters on record n + 1, and any two of their quorums share a member
(`View.is_quorum`). If a quorum has accepted a record, every later candidate hears of it in a
promise, and must propose the record of the highest ballot (`candidacy.inherited`). A false
suspicion thus costs only time. Votes need no disk, because a node that restarts has a new
incarnation and is a different member. `restart` covers the loss of a quorum.
"""

from __future__ import annotations

import math
import random
from typing import Final, assert_never

from murmura.protocols.core import Blame, ContactsFound, DrainWanted, PeerDown, Received, Send, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.consensus.candidacy import Candidacy, inherited
from murmura.protocols.pipeline.consensus.history import History
from murmura.protocols.pipeline.consensus.leader import Leader, LeaderMessage, Phase
from murmura.protocols.pipeline.consensus.sources import Sources
from murmura.protocols.pipeline.consensus.succession import shape_verdict, successor_verdict
from murmura.protocols.pipeline.events import (
    Admitted,
    ApplyStep,
    BecameSpare,
    DiscardGradient,
    Effect,
    Event,
    Expelled,
    FetchFailed,
    FoundFalse,
    Heard,
    Learned,
    LedgerSettings,
    OfferState,
    Progressed,
    ReduceFailed,
    ReduceFinished,
    Spread,
    StageGivenUp,
    StateLoaded,
    StopWanted,
    TallyChanged,
)
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.members.failure_detector import FailureDetector
from murmura.protocols.pipeline.messages import (
    SPEED_MAX,
    SPEED_MIN,
    Accept,
    Accepted,
    Announcement,
    Evaluated,
    Heartbeat,
    HeldState,
    JoinWanted,
    Lease,
    Message,
    Prepare,
    Promise,
    Records,
    RecordsWanted,
    Reduce,
    Reduced,
    ReduceStuck,
    Refused,
    Speed,
    TallyReport,
    WorkWanted,
)
from murmura.protocols.pipeline.steps.leases import first_generation
from murmura.protocols.pipeline.steps.reducing import Reducing
from murmura.protocols.pipeline.steps.tally import Refusal, Tally
from murmura.protocols.pipeline.view import (
    ROUND_MAX,
    Ballot,
    Member,
    Record,
    View,
    pack_ids,
    unpack_ids,
)
from murmura.protocols.wire.links import IsRelayed, nobody_is_relayed

NO_MAJORITY: Final = "a majority"
_ANYBODY_SENDS: Final = (JoinWanted, WorkWanted, Evaluated, RecordsWanted, Records)
"""These do not show that a member is alive: a restarted node sends them too, although its former incarnation has ended."""


class Ledger:
    """One node's replica of the step ledger.

    Args:
      me: This node's PeerID.
      incarnation: A random number that distinguishes a restarted node from its earlier process.
      rng: Breaks symmetry between candidates. The simulator seeds it.
      founder: Create the run as its only member, hosting `stage` (or stage 0).
      fits: The stages that this node can hold, the preferred one first. Empty allows any.
      flops: See `messages.Flops`.
      insists: See `JoinWanted`.
      holds: The committed state that this node kept when it was evicted.
      begins_with: The first record of a term, as agreed by `restart`.
      observer: Follow the records without joining, for the trainer of a node that hosts nothing.
    """

    def __init__(
        self,
        me: PeerID,
        incarnation: int,
        settings: LedgerSettings,
        rng: random.Random,
        *,
        founder: bool = False,
        begins_with: Record | None = None,
        observer: bool = False,
        stage: int | None = None,
        fits: tuple[int, ...] = (),
        flops: float = 0.0,
        insists: bool = False,
        holds: HeldState | None = None,
        now_s: float = 0.0,
        is_relayed: IsRelayed = nobody_is_relayed,
    ) -> None:
        self.me = me
        self.incarnation = incarnation
        self.settings = settings
        self.wanted_stage = stage
        self.fits = fits
        self.flops = flops
        self.insists = insists
        self.observer = observer
        self.holds = holds
        self.record: Record | None = None
        self.view = View(())
        self.member: Member | None = None
        """This node's entry in the newest known view, or None for a non-member."""
        self.tally = Tally(1, settings.microbatches)
        self.lead: Leader | None = None
        self.synced = False
        self.leaving = False
        self.asked_to_stay = False
        """This node wants to leave, but holds the last copy of its stage and must keep serving."""
        self.stopped = False
        """This node takes part in no further step."""
        self.held = False
        self.broken = False
        self.speed = 0.0
        """This node's measured throughput at its stage, in microbatches per second; 0 until it is measured."""
        self.expelled: str | None = None
        self.waiting_because = ""
        self._stage_given_up = False
        self._rng = rng
        self._detector = FailureDetector(settings.silence_s, is_relayed, settings.backlog_s)
        self._history = History()
        self._digest = b""
        self._promised = Ballot(0, me)
        self._accepted_at: Ballot | None = None
        self._accepted: Record | None = None
        self._candidacy = self._new_candidacy()
        self._reducing = Reducing()
        self._early: tuple[PeerID, Reduce] | None = None
        """A Reduce that arrived before the record that it follows."""
        self._leads: set[PeerID] = set()
        """The leaders of this step, by a record or a followed ballot. Their leases are valid."""
        self._sources = Sources(me, settings, self._detector, rng, now_s=now_s)
        self._redirected_s = -math.inf
        self._next_beat_s = now_s
        self._startup: list[Effect] = []
        if founder:
            self.synced = True
            genesis = Record(
                index=0,
                step=settings.first_step,
                lead=me,
                members=(Member(me, incarnation, stage or 0, 0),),
            )
            self._startup = self._learn(now_s, genesis)
        elif begins_with is not None:
            self._startup = self._learn(now_s, begins_with)

    def _new_candidacy(self) -> Candidacy:
        return Candidacy(self.me, self.settings, self._detector, self._rng)

    # --- interface to the shell ---

    @property
    def leader_peer(self) -> PeerID | None:
        """The leader of the next record, as far as this node knows."""
        return self._promised.peer if self.record is not None else None

    @property
    def stage(self) -> int | None:
        """The stage that this node is assigned; None for a spare or a non-member."""
        return None if self.member is None or self.member.is_spare else self.member.stage

    @property
    def is_spare(self) -> bool:
        return self.member is not None and self.member.is_spare

    @property
    def lacks_majority(self) -> bool:
        """Whether this node is a member that cannot decide anything, because too few others respond."""
        if self.member is None:
            return False
        if self.lead is not None:
            return self.lead.heard_too_few
        return self.waiting_because.startswith(NO_MAJORITY)

    def silent(self, now_s: float) -> set[PeerID]:
        """Return the members that are known not to respond. Only a leader or candidate hears from all."""
        others = (peer for peer in self.view if peer != self.me)
        if self.lead is not None:
            return {peer for peer in others if self._detector.suspects(now_s, peer)}
        if self.lacks_majority:
            return {peer for peer in others if not self._candidacy.has_promised(peer)}
        return set()

    @property
    def owes_step(self) -> bool:
        """Whether this member has reduced a step that the next record may commit, or may already have committed."""
        return self.member is not None and self._reducing.is_told

    @property
    def is_committing(self) -> bool:
        """Whether a step may still be committed although the run is held."""
        return self.owes_step or (self.lead is not None and self.lead.phase is not Phase.ASSIGNING)

    def hold(self, *, held: bool) -> None:
        """Keep the run at its step for as long as this node leads, or let it continue."""
        self.held = held
        if self.lead is not None:
            self.lead.held = held

    @property
    def wake_at_s(self) -> float:
        """When the next Tick is due."""
        return self._next_beat_s

    def knows(self, peer: PeerID) -> bool:
        """Return whether records are accepted from this peer: a member, or a contact of a non-member."""
        sources = self._sources
        return sources.is_contact(peer) or peer in self.view or peer == sources.pointed_to

    def why_not_entitled(self, grant: Grant, ids: int) -> Refusal | None:
        """Return why a validly signed grant does not allow counting, settling or claiming these microbatches, or None.

        The grant must be for the current step.
        """
        assert self.record is not None
        if ids & ~unpack_ids(grant.ids):
            return Refusal("bad-request", "the lease does not cover these microbatches")
        if grant.lead in self._leads:
            return None
        if grant.generation >= first_generation(self.record.index, self._promised.round):
            # A newer lease, possibly from a leader that this node does not know yet.
            return Refusal(
                "step-ahead", "the lease is from a leader that this node does not know yet", 0.05
            )
        return Refusal(
            "overtaken", "the lease is from a former leader that this node never followed"
        )

    def start(self) -> list[Effect]:
        """Return the initial effects. Call this once."""
        effects = self._startup
        self._startup = []
        return effects

    def handle(self, event: Event) -> list[Effect]:
        """Handle one event, and return its effects in order."""
        if self.expelled is not None:
            return []
        match event:
            case Received():
                return self._received(event.now_s, event.peer, event.message)
            case Tick():
                return self._tick(event.now_s)
            case PeerDown():
                return self._peer_down(event.now_s, event.peer)
            case ContactsFound():
                self._sources.found(event.peers)
                return []
            case Heard():
                return self._hear(event.now_s, event.peer, event.announcement)
            case TallyChanged():
                self.broken = self.broken or event.broken
                return self._report()
            case ReduceFinished():
                reduced = self._reducing.finished(event)
                return [Send(event.ballot.peer, reduced)] if reduced is not None else []
            case ReduceFailed():
                return self._reduce_failed(event)
            case Progressed():
                if self.lead is not None:
                    self.lead.progressed(event.now_s, event.peer, event.report)
                return []
            case StateLoaded():
                self.synced = True
                return self._report()
            case FetchFailed():
                self.broken = self.broken or not self.synced
                return self._report()
            case FoundFalse():
                if self.lead is None:
                    return []
                return self.lead.distrust(event.now_s, event.peer) + self._after_leader(event.now_s)
            case DrainWanted():
                self.leaving = True
                return self._report()
            case StageGivenUp():
                self._stage_given_up = True
                return self._report()
            case StopWanted():
                self.stopped = True
                self._reducing.stop()
                if self.lead is not None:
                    self.lead.stopped = True
                return []
            case _:
                assert_never(event)

    # --- messages ---

    def _received(self, now_s: float, peer: PeerID, message: Message) -> list[Effect]:
        if not isinstance(message, _ANYBODY_SENDS):
            self._detector.heard(now_s, peer)
        match message:
            case Records():
                return self._records(now_s, peer, message)
            case RecordsWanted():
                return self._records_for(peer, message.first)
            case Heartbeat():
                return self._heartbeat(now_s, peer, message)
            case Lease():
                return []  # for the trainer of this node; the shell routes it there
            case JoinWanted() | WorkWanted() | Evaluated() | TallyReport():
                return self._for_the_leader(now_s, peer, message)
            case Speed():
                return self.lead.received(now_s, peer, message) if self.lead is not None else []
            case (
                Prepare()
                | Promise()
                | Reduce()
                | Reduced()
                | ReduceStuck()
                | Accept()
                | Accepted()
                | Refused()
            ):
                return self._about_next_record(now_s, peer, message)
            case _:
                assert_never(message)

    def _about_next_record(
        self,
        now_s: float,
        peer: PeerID,
        message: Prepare | Promise | Reduce | Reduced | ReduceStuck | Accept | Accepted | Refused,
    ) -> list[Effect]:
        """Handle a consensus message. Only members' messages about record n + 1 take effect."""
        if self.record is None or self.member is None:
            return self._asked_as_outsider(peer, message.index)
        if message.index > self.record.index + 1:
            if isinstance(message, Reduce) and peer in self.view:
                self._early = peer, message
            return self._fall_behind(now_s, peer)
        if message.index <= self.record.index:
            # A late reply is ignored. A late request shows that its sender lacks the record.
            asks = isinstance(message, Prepare | Reduce | Accept)
            return self._records_for(peer, message.index) if asks else []
        if peer not in self.view or message.ballot.round > ROUND_MAX:
            return []
        match message:
            case Prepare():
                return self._prepare(peer, message)
            case Promise():
                return self._promise(now_s, peer, message)
            case Reduce():
                return self._reduce(peer, message)
            case Accept():
                return self._accept(peer, message)
            case Refused():
                return self._refused(now_s, message)
            case Reduced() | ReduceStuck() | Accepted():
                return self._to_leader(now_s, peer, message)

    def _asked_as_outsider(self, peer: PeerID, index: int) -> list[Effect]:
        """Answer a peer that takes this node for a member. One of the two lacks a record."""
        if self.record is not None and index <= self.record.index:
            return self._records_for(peer, index)
        return [Send(peer, RecordsWanted(max(0, index - 1)))] if self.knows(peer) else []

    def _for_the_leader(
        self, now_s: float, peer: PeerID, message: JoinWanted | WorkWanted | Evaluated | TallyReport
    ) -> list[Effect]:
        if self.record is None or self.member is None:
            return []
        if self.lead is None:
            if isinstance(message, JoinWanted) and peer in self.view:
                return self._notice_join(now_s, peer, message)
            return self._point_to_leader(peer)
        effects: list[Effect] = []
        if isinstance(message, TallyReport) and message.index < self.record.index:
            effects = self._records_for(peer, message.index + 1)
        elif peer in self.view:
            self._sources.followed(now_s, peer)
        return effects + self._to_leader(now_s, peer, message)

    def _notice_join(self, now_s: float, peer: PeerID, message: JoinWanted) -> list[Effect]:
        """Handle a join request from a member that is unaware of its admission, or that has restarted and may be the leader."""
        known = self.view.find(peer)
        assert known is not None
        assert self.record is not None
        if known.incarnation == message.incarnation:
            return self._records_for(peer, self.record.index)
        if peer == self._promised.peer:
            return self._peer_down(now_s, peer)
        return self._point_to_leader(peer)

    def _point_to_leader(self, peer: PeerID) -> list[Effect]:
        """Redirect a peer to the leader, unless this node is a candidate or that peer is the leader."""
        assert self.record is not None
        if self._promised.peer in (self.me, peer):
            return []
        return [Send(peer, Heartbeat(self.record.index, self._digest, self._promised))]

    def _to_leader(self, now_s: float, peer: PeerID, message: LeaderMessage) -> list[Effect]:
        """Pass a message to the leader role, and learn any record that it decides."""
        if self.lead is None:
            return []
        effects = self.lead.received(now_s, peer, message)
        return effects + self._after_leader(now_s)

    def _after_leader(self, now_s: float) -> list[Effect]:
        """Learn and broadcast the record that the leader role has decided, if any."""
        assert self.lead is not None
        if not self.lead.calm:  # its requests may need repeating
            again_s = min(self.lead.wake_at_s, now_s + self.settings.heartbeat_s)
            self._next_beat_s = min(self._next_beat_s, again_s)
        decided = self.lead.take_decided()
        if decided is None:
            return []
        if self.record is None or decided.members != self.record.members:
            self._sources.announcer.members_changed(decided.index)
        audience = self.lead.audience(decided)
        news = Records((decided,), decided.index)
        effects = self._learn(now_s, decided)
        effects += [Send(peer, news) for peer in audience if peer != self.me]
        return effects + self._spread(now_s)

    def _spread(self, now_s: float) -> list[Effect]:
        announcement = self._sources.announcer.due(now_s)
        return [Spread(announcement)] if announcement is not None else []

    def _hear(self, now_s: float, peer: PeerID, announcement: Announcement) -> list[Effect]:
        """Handle an announcement of a later record. A member queries other members, and a non-member the sender."""
        if self.record is not None and announcement.index <= self.record.index:
            return []
        self._sources.announcer.remember(peer)
        if self.member is not None:
            return self._fall_behind(now_s, peer)
        if not self._sources.may_ask_around(now_s):
            return []
        return [Send(peer, RecordsWanted(announcement.index))]

    # --- records ---

    def _records_for(self, peer: PeerID, first: int) -> list[Effect]:
        answer = self._history.answer(first)
        return [Send(peer, answer)] if answer is not None else []

    def _records(self, now_s: float, peer: PeerID, message: Records) -> list[Effect]:
        if self.member is None:
            return self._records_as_outsider(now_s, peer, message) if self.knows(peer) else []
        assert self.record is not None
        if peer not in self.view:
            return self._fall_behind(now_s, peer) if message.newest > self.record.index else []
        effects: list[Effect] = []
        for record in message.records:
            if record.index <= self.record.index:
                continue
            if record.index > self.record.index + 1:
                break
            if record.previous != self._digest:
                return [*effects, Blame(peer, "its history differs from ours")]
            effects += self._learn(now_s, record)
            if self.expelled is not None:
                return effects
        if message.newest > self.record.index:
            effects += self._fall_behind(now_s, peer, cut=message.cut)
        return effects

    def _records_as_outsider(self, now_s: float, peer: PeerID, message: Records) -> list[Effect]:
        """Learn all newer records, stopping at one that admits this incarnation."""
        effects: list[Effect] = []
        for record in message.records:
            problem = shape_verdict(record, self.settings)
            if problem is not None or record.step > self.settings.steps:
                return [*effects, Blame(peer, problem or "its record is past the end of the run")]
            if self.record is None or record.index > self.record.index:
                effects += self._learn(now_s, record)
                if self.member is not None:
                    break
        return effects

    def _fall_behind(self, now_s: float, peer: PeerID, *, cut: bool = False) -> list[Effect]:
        """Request missing records from this peer or, if it cannot vouch for them, from members that can."""
        assert self.record is not None
        wanted = RecordsWanted(self.record.index + 1)
        asked = self._sources.whom_to_ask(now_s, peer, self.view, cut=cut)
        return [Send(p, wanted) for p in asked]

    def _learn(self, now_s: float, record: Record) -> list[Effect]:
        """Apply a decided record, which may commit a step, or admit, fence or remove this member."""
        before = self.member
        last = self.record
        effects: list[Effect] = [Learned(record)]
        if before is not None and not before.is_spare and record.commits_step:
            if self._holds_gradient_of(record, before.stage):
                effects.append(ApplyStep(record))
            elif self.me in record.view:
                return [*effects, *self._expel("did not reduce a step that was committed")]
        self._adopt(now_s, record)
        member = self.member
        if member is None:
            if before is None:
                return effects
            if self.me in record.let_go:
                return [*effects, *self._expel("left", let_go=True)]
            return [*effects, *self._expel("the other members continued without this node")]
        admitted = before is None or before.stage != member.stage
        effects += self._open_tally(record, member, admitted=admitted)
        joined = self.view.joiners(member.stage, record.index)
        joiners = tuple(peer for peer in joined if peer != self.me)
        if joiners and record.step > self.settings.first_step and self.synced and not admitted:
            effects.append(OfferState(record.step, joiners))
        if record.lead == self.me:
            return effects + self._go_on_leading(now_s, record)
        self.lead = None
        early = self._early
        self._early = None
        if early is not None and early[1].index == record.index + 1:
            # Otherwise the others would wait until the leader repeats its request.
            return effects + self._about_next_record(now_s, *early)
        same_leader = last is not None and last.lead == record.lead
        if same_leader and not record.commits_step and member == before and not self.leaving:
            return effects  # the leader has this tally, and its next heartbeat prompts a report
        return effects + self._report()

    def _adopt(self, now_s: float, record: Record) -> None:
        self.record = record
        self.view = record.view
        found = self.view.find(self.me)
        self.member = found if found is not None and found.incarnation == self.incarnation else None
        if record.commits_step:
            self._leads.clear()
        self._leads.add(record.lead)
        self._history.add(record)
        self._digest = record.digest()
        self._promised = Ballot(0, record.lead)
        self._accepted_at = self._accepted = None
        self._candidacy = self._new_candidacy()
        self._reducing = Reducing()
        self._sources.caught_up()
        if self.member is not None:
            self._sources.announcer.forget()
        self.asked_to_stay = False
        self.waiting_because = ""
        self._detector.watch(now_s, [record.lead])

    def _open_tally(self, record: Record, member: Member, *, admitted: bool) -> list[Effect]:
        """Keep the tally, or reset it for a new step, an admission or a fence."""
        fenced = member.since == record.index and not admitted
        effects: list[Effect] = []
        if admitted or record.step + 1 != self.tally.step:
            self.tally = Tally(record.step + 1, self.settings.microbatches)
            self.broken = False
        elif fenced:
            self.tally.fence()
            self.broken = False
            effects.append(DiscardGradient())
        self.tally.frozen = False
        if member.is_spare:
            self.synced = False
            self.holds = None
            return [BecameSpare()] if admitted else []
        if admitted and record.index > 0:
            present = HeldState(member.stage, record.step, record.epoch)
            self.synced = record.step == self.settings.first_step or self.holds == present
            self.holds = None  # the held state is now either in use or abandoned
        if (admitted and record.index > 0) or (fenced and not self.synced):
            replicas = self.view.replicas(member.stage)
            donors = tuple(m.peer for m in replicas if m.since < record.index)
            effects.append(Admitted(record, member.stage, donors, self.synced))
        return effects

    def _go_on_leading(self, now_s: float, record: Record) -> list[Effect]:
        inherits_work = self.lead is None and not record.commits_step
        if self.lead is None:
            self.lead = self._new_leader()
        effects = self.lead.begin(
            now_s,
            record,
            self.view,
            self._digest,
            self._promised,
            elected=inherits_work and record.index > 0,
        )
        return effects + self._to_leader(now_s, self.me, self._tally_report())

    def _new_leader(self) -> Leader:
        leader = Leader(self.me, self.settings, self._detector)
        leader.stopped = self.stopped
        leader.held = self.held
        return leader

    def _expel(self, reason: str, *, let_go: bool = False) -> list[Effect]:
        self.expelled = reason
        self.lead = None
        return [Expelled(reason, let_go)]

    # --- member ---

    def _tally_report(self) -> TallyReport:
        assert self.record is not None
        # A member without state is released, but its tally must be fenced first.
        must_discard = self._stage_given_up and bool(self.tally.counted)
        return TallyReport(
            self.record.index,
            self.tally.step,
            pack_ids(self.tally.counted),
            synced=self.synced and (must_discard or not self._stage_given_up),
            leaving=self.leaving,
            broken=self.broken or must_discard,
            fits=self.fits,
            flops=self.flops,
        )

    def _report(self) -> list[Effect]:
        """Report the tally to the leader."""
        if self.member is None or self.leader_peer is None:
            return []
        return [Send(self.leader_peer, self._tally_report())]

    def _own_speed(self) -> Speed | None:
        """Return this member's throughput report, if it is measured and the run is rebalanced."""
        speed = min(self.speed, SPEED_MAX)
        if self.settings.rebalance_s <= 0 or speed < SPEED_MIN or not self.synced:
            return None
        return Speed(self.member.stage, speed) if self.member is not None else None

    def _heartbeat(self, now_s: float, peer: PeerID, message: Heartbeat) -> list[Effect]:
        if self.record is None or self.member is None:
            return self._heartbeat_as_outsider(now_s, peer, message)
        if message.index > self.record.index:
            return self._fall_behind(now_s, peer)
        if message.index < self.record.index:
            return self._records_for(peer, message.index + 1)
        if message.digest != self._digest:
            return [Blame(peer, "its history differs from ours")]
        if peer not in self.view or message.ballot.round > ROUND_MAX:
            return []
        if peer != message.ballot.peer:
            return []  # only the owner of a ballot may announce it
        if message.ballot > self._promised:
            self._follow(message.ballot)
        if message.ballot == self._promised:
            self._sources.claimants.clear()  # the leader knows of no newer record
            self._candidacy.calm()
            self.waiting_because = ""
            self._detector.set_pace(now_s, message.pace)
            self.asked_to_stay = message.stay
            speed = self._own_speed()
            leader = self._promised.peer
            return self._report() + ([Send(leader, speed)] if speed is not None else [])
        return []

    def _heartbeat_as_outsider(
        self, now_s: float, peer: PeerID, message: Heartbeat
    ) -> list[Effect]:
        if not self.knows(peer):
            return []
        self._sources.pointed_to = message.ballot.peer
        if self.record is None or self.record.index < message.index:
            return [Send(peer, RecordsWanted(message.index))]
        if self.record.index == message.index and message.ballot > self._promised:
            self._promised = message.ballot
        if message.ballot.peer == peer or self.observer or self.leaving:
            return []
        # Two non-leaders may redirect to each other, so limit how often a redirect is followed.
        if now_s < self._redirected_s + self.settings.heartbeat_s / 2:
            return []
        self._redirected_s = now_s
        return [Send(message.ballot.peer, self._join_wanted())]

    def _follow(self, ballot: Ballot) -> None:
        """Promise a ballot, and refuse lower ones from now on."""
        self._promised = ballot
        self._leads.add(ballot.peer)
        self._candidacy.saw(ballot)
        if ballot.peer != self.me:
            self.lead = None
            self._candidacy.withdraw()

    def _prepare(self, peer: PeerID, message: Prepare) -> list[Effect]:
        if message.ballot.peer != peer:
            return [Blame(peer, "asked for a promise for another peer's ballot")]
        if message.ballot < self._promised:
            return [Send(peer, Refused(message.index, message.ballot, self._promised, "promised"))]
        self._follow(message.ballot)
        promise = Promise(
            message.index, message.ballot, self._accepted_at, self._accepted, self._tally_report()
        )
        return [Send(peer, promise)]

    def _reduce(self, peer: PeerID, message: Reduce) -> list[Effect]:
        assert self.member is not None
        if message.ballot < self._promised or message.ballot.peer != peer:
            refusal = Refused(message.index, message.ballot, self._promised, "promised")
            return [Send(peer, refusal)]
        self._follow(message.ballot)
        answer = self._reducing.answer_to(message.ballot)
        if answer is not None:
            return [Send(peer, answer)]
        if self.stopped or self.is_spare or self._reducing.is_asked(message.ballot):
            return []
        start = self._reducing.start(message, self.me, self.member.stage, self.view, self.tally)
        # If the leader had an outdated tally, a new report makes it ask again.
        return [start] if start is not None else self._report()

    def _reduce_failed(self, event: ReduceFailed) -> list[Effect]:
        if not self._reducing.failed(event):
            return []
        return [Send(event.ballot.peer, ReduceStuck(event.index, event.ballot, event.peer))]

    def _accept(self, peer: PeerID, message: Accept) -> list[Effect]:
        refusal = self._why_not_accept(peer, message)
        if refusal is not None:
            answer = Refused(message.index, message.ballot, self._promised, refusal[:200])
            return [Send(peer, answer)]
        self._follow(message.ballot)
        self._accepted_at = message.ballot
        self._accepted = message.record
        return [Send(peer, Accepted(message.index, message.ballot))]

    def _why_not_accept(self, peer: PeerID, message: Accept) -> str | None:
        """Return why a proposed record conflicts with the local state, or None."""
        assert self.record is not None
        record = message.record
        if message.ballot < self._promised:
            return "promised"
        if message.ballot.peer != peer:
            return "not your ballot"
        problem = successor_verdict(record, self.record, self._digest, self.settings)
        if problem is None and record.commits_step and not self.is_spare:
            problem = self._why_not_commit(record)
        return problem

    def _why_not_commit(self, record: Record) -> str | None:
        """Check that a step record lists this member's tally, and names a reduced gradient that it holds."""
        assert self.member is not None
        if record.counted.get(self.me, 0) != self.tally.counted:
            return "this member has counted other microbatches"
        if not self._holds_gradient_of(record, self.member.stage):
            return "this member has not reduced that step"
        return None

    def _holds_gradient_of(self, record: Record, stage: int) -> bool:
        return stage < len(record.stages) and self._reducing.holds(
            record.stages[stage].gradient_hash
        )

    # --- candidate ---

    def _peer_down(self, now_s: float, peer: PeerID) -> list[Effect]:
        self._detector.down(peer)
        if self.lead is not None:
            return self.lead.peer_down(now_s, peer) + self._after_leader(now_s)
        return self._maybe_stand(now_s)

    def _maybe_stand(self, now_s: float) -> list[Effect]:
        """Start an election if the leader is suspected, after a delay that grows with this member's rank."""
        if self.record is None or self.member is None or self.lead is not None:
            return []
        if not self._candidacy.is_due(now_s, self._promised.peer, self.view):
            if self._candidacy.stand_at_s is not None:
                self._next_beat_s = min(self._next_beat_s, self._candidacy.stand_at_s)
            return []
        ballot = self._candidacy.stand(now_s, self._promised)
        index = self.record.index + 1
        asks: list[Effect] = [
            Send(m.peer, Prepare(index, ballot)) for m in self.view.members if m.peer != self.me
        ]
        self._promised = ballot
        self._leads.add(self.me)
        own = Promise(index, ballot, self._accepted_at, self._accepted, self._tally_report())
        return asks + self._promise(now_s, self.me, own)

    def _promise(self, now_s: float, peer: PeerID, message: Promise) -> list[Effect]:
        if self.record is None or self.lead is not None:
            return []
        if message.ballot != self._candidacy.ballot:
            return []
        promises = self._candidacy.promised(peer, message, self.view)
        if promises is None:
            missing = self._candidacy.missing(self.view)
            self.waiting_because = (
                f"{NO_MAJORITY}: {missing} of {len(self.view)} members do not answer"
            )
            return []
        self.waiting_because = ""
        self.lead = self._new_leader()
        effects = self.lead.begin(
            now_s,
            self.record,
            self.view,
            self._digest,
            message.ballot,
            elected=True,
            inherited=inherited(promises),
        )
        for promiser, promise in promises.items():
            effects += self.lead.received(now_s, promiser, promise.report)
        effects += self.lead.took_over(now_s)
        return effects + self._after_leader(now_s)

    def _refused(self, now_s: float, message: Refused) -> list[Effect]:
        if message.promised.round > ROUND_MAX:
            return []
        self._candidacy.saw(message.promised)
        ours = self.lead.ballot if self.lead is not None else self._candidacy.ballot
        if ours is None or message.ballot != ours or message.promised <= ours:
            return []
        self.lead = None
        self._candidacy.retry_later(now_s)
        self._promised = max(self._promised, message.promised)
        return []

    # --- time ---

    def _tick(self, now_s: float) -> list[Effect]:
        self._detector.look(now_s)
        if now_s < self._next_beat_s:
            return []
        self._next_beat_s = now_s + self.settings.heartbeat_s
        if self.record is None or self.member is None:
            return self._knock(now_s)
        # Idle heartbeats are slow enough that ticking twice per heartbeat is sufficient.
        self._next_beat_s = now_s + self.settings.heartbeat_s * max(1, self._detector.pace // 2)
        if self._sources.is_left_behind(now_s, self.view):
            return self._expel("missed more records than members keep")
        if self.lead is not None:
            self.asked_to_stay = self.lead.must_stay(self.me)
            speed = self._own_speed()
            if speed is not None:
                self.lead.received(now_s, self.me, speed)
            return self.lead.tick(now_s) + self._after_leader(now_s) + self._spread(now_s)
        return self._maybe_stand(now_s)

    def _join_wanted(self) -> JoinWanted:
        return JoinWanted(
            self.incarnation, self.wanted_stage, self.holds, self.fits, self.flops, self.insists
        )

    def _knock(self, now_s: float) -> list[Effect]:
        """Ask the next contact for admission or, as an observer, for the leader."""
        if self.leaving and self.holds is None:
            return []
        knows_leader = self.record is not None and not self._detector.suspects(
            now_s, self._promised.peer
        )
        if self.observer and knows_leader:
            return []
        contact = self._sources.next_contact()
        if contact is None:
            self.waiting_because = "contact with a member of the run"
            return []
        self.waiting_because = (
            "contact with the leader" if self.observer else "admission to the run"
        )
        step = self.record.step + 1 if self.record is not None else 0
        question = WorkWanted(step, 0, b"") if self.observer else self._join_wanted()
        return [Send(contact, question)]
