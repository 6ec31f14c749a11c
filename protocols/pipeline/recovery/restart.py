"""Resuming a run that has lost all its members: consensus on the step and the new members.

Each returning node offers its checkpoints to the members of its newest record, and to all members since its oldest
checkpoint. A quorum of the members of the newest record overall decides the first record of the next term. That term
resumes from the newest step for which every stage is on some disk, with the nodes that hold it.

Rules:
  - Each term is one instance of single-decree Paxos. A node persists its promises and accepts before it sends them
    (`WriteVote`), so another crash cannot retract them. A node that cannot read its vote abstains (`Disk.may_vote`) until
    it has been in the run again. So does one whose vote is for a later term than the next, until it learns that term's
    predecessor again: that vote has replaced the one that it would need.
  - A node that crashes while it waits returns with the same incarnation (`Disk.incarnation`). It has been in no run since,
    so it has forgotten nothing, and a first record that names it remains valid.
  - The acceptors are the members of the newest record. If a quorum of them has returned from disk, no quorum of the old
    term is alive, so the old term can decide nothing more.
  - If all members left gracefully, the last record names no members. Those that it released decide.
  - A first record whose members failed before any later record is still the newest, and its members decide the next term.
  - A checkpoint is usable if it belongs to the newest record's history: to its term, or to a step at or before the term's
    start. All others are superseded, and a node that has only those joins as a new peer.
  - A forced term starts a separate history (`term`). Checkpoints of another history are never usable.
  - If replicas have different files for one step, the most common file wins, and the other replicas join as new peers.
  - In a run with copies, a term may start without some stages, so that it can admit their replacements (`copies`).
    So may a term of any run that has only its initial state, because any node can build that.
  - A finished run resumes only from its last step, unless the term is forced.
  - Members of the newest known record are trusted, as everywhere in the ledger. Former members are trusted only about
    their checkpoints, and only where that loses nothing (`former_members`).

| Phase | Ends when |
|---|---|
| waiting | A record names this node, which then starts; or a member reports that the run is in progress, and the node joins. |
| joining | The shell reports the admission; or a timeout returns the node to waiting. |
| done | |

Invariant: unless an operator forces it, a term has at most one first record. Any two quorums of the
acceptors share a node, from which a later proposer learns what may have been decided. That holds
only if the node remembers its vote, and here the acceptors are nodes that crash. A reply therefore
waits for `VoteWritten`, and is dropped if the write fails. A forced term has no such quorum, which
is why it starts a separate history.
"""

from __future__ import annotations

import dataclasses
import enum
import math
import random
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias, assert_never

from murmura.protocols.core import Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.recovery.choice import choose_offers
from murmura.protocols.pipeline.recovery.former_members import Circle, continues_from
from murmura.protocols.pipeline.recovery.merge import gives_way
from murmura.protocols.pipeline.recovery.restart_events import (
    Begin,
    Disk,
    Effect,
    Event,
    Heard,
    InRun,
    Join,
    NoteTerm,
    Tell,
    Vote,
    VoteWritten,
    WriteVote,
)
from murmura.protocols.pipeline.recovery.restart_messages import (
    INITIAL,
    INTRODUCED_MAX,
    Back,
    Decided,
    Introduce,
    Offer,
    RestartAccept,
    RestartAccepted,
    RestartMessage,
    RestartPrepare,
    RestartPromise,
    RestartRefused,
    Running,
)
from murmura.protocols.pipeline.recovery.resume_quorum import ResumeQuorum
from murmura.protocols.pipeline.term import begun_alone, history_of, is_too_far
from murmura.protocols.pipeline.view import (
    FORK_ABSENT_MAX,
    FORKS_MAX,
    INDEX_MAX,
    ROUND_MAX,
    Ballot,
    Fork,
    Member,
    Record,
    View,
    began_with,
    is_of_history,
    is_overtaken,
    shape_problem,
)

TERM_GAP: Final = 1024
"""The gap in record indices between two terms. It exceeds how far any member can be ahead of the newest known record."""
INCOMPLETE: Final = "a complete step"
_GO_BACK: Final = (
    "; to give it up, use `murmura resume --force` on a member whose status offers an older step"
)
_PRESENT_BEATS: Final = 6
"""A peer counts as absent after this many heartbeat intervals of silence."""
_TRY_SILENCES: Final = 4.0
_JOIN_SILENCES: Final = 20.0
_INTRODUCE_SILENCES: Final = 20.0
"""The interval between introductions. It is long, because earlier releases refuse them."""
_State: TypeAlias = tuple[int, int, bytes]
"""The term, step and lineage that the offers of one state of the model share."""


class Phase(enum.Enum):
    WAITING = enum.auto()
    JOINING = enum.auto()
    DONE = enum.auto()


@dataclass(slots=True)
class _Try:
    """One of this node's ballots."""

    ballot: Ballot
    until_s: float
    promises: dict[PeerID, RestartPromise] = dataclasses.field(default_factory=dict)
    record: Record | None = None
    """The proposal, once a quorum has promised."""
    accepted: set[PeerID] = dataclasses.field(default_factory=set)


@dataclass(frozen=True, slots=True)
class _Plan:
    """A step to resume from, and which of the present nodes holds each stage."""

    step: int
    holders: Mapping[PeerID, int]
    """Peer -> stage, for the peers that have their stage's most common file."""
    newer: bool = False
    """Some node has part of a newer step, or stages are missing."""

    @property
    def stages(self) -> int:
        return len(set(self.holders.values()))


class Restart:
    """One node's role in resuming a run.

    Args:
      incarnation: That of the member which this node will become.
      new_epoch: The operator allows the present nodes to resume without a quorum.
      gives_way: This node's history has lost a fork, so it starts by joining the other one (`merge`).
      is_private: Every peer that can send to this node has the run's invite.
    """

    def __init__(
        self,
        me: PeerID,
        incarnation: int,
        settings: LedgerSettings,
        disk: Disk,
        rng: random.Random,
        *,
        now_s: float,
        new_epoch: bool = False,
        gives_way: bool = False,
        is_private: bool = False,
    ) -> None:
        self.me = me
        self.phase = Phase.WAITING
        self.waiting_because = "the other members, to resume from a checkpoint"
        self._incarnation = incarnation
        self._settings = settings
        self._rng = rng
        self._new_term = new_epoch
        self._is_private = is_private
        self._newest = disk.newest
        self._before = frozenset(disk.before)
        self._circle = Circle(me, incarnation, disk.others, settings.silence_s)
        self._offers = disk.claims
        self._copied_step = disk.copied_step
        self._has_finished = disk.has_finished
        self._vote = disk.vote
        self._may_vote = disk.may_vote
        self._replies: deque[Tell] = deque()
        """The replies that wait for their votes to be persisted, oldest first."""
        self._backs: dict[PeerID, tuple[float, Back]] = {}
        self._try: _Try | None = None
        self._round_seen = disk.vote.promised.round if disk.vote is not None else 0
        self._last_came_s = now_s
        self._not_before_s = now_s
        self._join_until_s = math.inf
        self._told_by: PeerID | None = None
        """The peer that reported that the run is in progress."""
        self._next_beat_s = now_s
        self._introduces_s = now_s + _INTRODUCE_SILENCES * settings.silence_s
        self._has_waited_long = False
        if gives_way:
            self._join(now_s)

    @property
    def wake_at_s(self) -> float:
        return math.inf if self.phase is Phase.DONE else self._next_beat_s

    @property
    def members(self) -> View:
        """The members that decide how the run resumes."""
        return _voters(self._newest)

    def listens_to(self, peer: PeerID) -> bool:
        """Return whether a peer is a voter, or may have a checkpoint to resume from."""
        return self._knows(peer) or peer in self._circle.introduced

    def _knows(self, peer: PeerID) -> bool:
        return peer in self._circle.others or peer in self.members

    def force(self) -> None:
        """Allow the present nodes to resume without a quorum, like `new_epoch`."""
        self._new_term = True

    def handle(self, event: Event) -> list[Effect]:
        """Handle one event, and return its effects in order."""
        if isinstance(event, VoteWritten):
            return self._written(event)
        if self.phase is Phase.DONE:
            return []
        match event:
            case Tick():
                return self._tick(event.now_s)
            case Heard():
                return self._heard(event.now_s, event.peer, event.message)
            case InRun():
                self.phase = Phase.DONE
                return []
            case _:
                assert_never(event)

    # --- messages ---

    def _heard(self, now_s: float, peer: PeerID, message: RestartMessage) -> list[Effect]:
        if isinstance(message, Running) and self._ends(peer, message.record):
            self._join(now_s, peer)
            return [Join(True)]
        if isinstance(message, Back) and self._has_joined_unseen(peer, message.newest):
            self._circle.meet((peer,))
        if peer == self.me or not self.listens_to(peer):
            return []
        match message:
            case Back():
                return self._back(now_s, peer, message)
            case Introduce():
                self._circle.meet(message.peers if self._knows(peer) else ())
                return []
            case Running() | Decided() if not self._circle.follows(
                now_s, peer, message.record, self._newest, self.members
            ):
                return []
            case Running():
                return self._running(now_s, peer, message.record)
            case Decided():
                return self._decided(now_s, message.record)
            case _ if peer not in self.members:
                return []
            case RestartPrepare() | RestartAccept():
                return self._asked(peer, message)
            case RestartPromise() | RestartAccepted() | RestartRefused():
                return self._answered(now_s, peer, message)
            case _:
                assert_never(message)

    def _has_joined_unseen(self, peer: PeerID, theirs: Record) -> bool:
        """Return whether to believe an unknown peer that it became a fellow member after this node's last record."""
        if self.listens_to(peer) or not (self._is_private and self._has_waited_long):
            return False
        names_both = peer in theirs.view and self.me in theirs.view
        return names_both and continues_from(theirs, self._newest)

    def _back(self, now_s: float, peer: PeerID, back: Back) -> list[Effect]:
        if self._is_impossible(back.newest):
            return []
        known = self._backs.get(peer)
        if known is not None and known[1].incarnation > back.incarnation:
            return []  # a late message from an earlier incarnation
        if known is None or known[1].incarnation != back.incarnation:
            self._last_came_s = now_s
        self._backs[peer] = now_s, back
        is_news = _order(back.newest) > _order(self._newest)
        if is_news and (peer in self.members or continues_from(back.newest, self._newest)):
            self._learn(back.newest)
        if self.phase is Phase.JOINING and peer == self._told_by:
            self.phase = Phase.WAITING  # the run that it reported has stopped
            return [Join(False)]
        return []

    def _is_impossible(self, record: Record) -> bool:
        """Return whether a record is invalid for this run, or leaves no room to number another term."""
        return (
            is_too_far(record.epoch, self._newest.epoch)
            or record.index > INDEX_MAX - TERM_GAP
            or shape_problem(record, stages=self._settings.stages) is not None
        )

    def _learn(self, newest: Record) -> None:
        """Adopt a newer record. Its members become the voters, and the current ballot is abandoned."""
        self._before |= frozenset(self.members)
        self._circle.learned(self.members)
        self._newest = newest
        self._backs = {peer: found for peer, found in self._backs.items() if self.listens_to(peer)}
        self._try = None

    def _running(self, now_s: float, peer: PeerID, record: Record) -> list[Effect]:
        if self.phase is not Phase.WAITING or self._is_impossible(record):
            return []
        begin = self._begin(record)
        if begin:
            return begin
        self._join(now_s, peer)
        return [Join(True)]

    def _join(self, now_s: float, told_by: PeerID | None = None) -> None:
        self.phase = Phase.JOINING
        self._told_by = told_by
        self._join_until_s = now_s + _JOIN_SILENCES * self._settings.silence_s
        self.waiting_because = "admission as a new peer, because the run is in progress"

    def _ends(self, peer: PeerID, record: Record) -> bool:
        """Return whether this node's history loses to the one that a peer reports."""
        if self.phase is not Phase.WAITING:
            return False
        if self._is_impossible(record):
            return False
        return gives_way(self._newest, record, speaker=peer)

    def _decided(self, now_s: float, record: Record) -> list[Effect]:
        """Handle the first record of a term. If it does not name this incarnation, its members decide the next term."""
        if _order(record) <= _order(self._newest):
            return []
        if self._is_impossible(record):
            return []
        begin = self._begin(record) if self.phase is Phase.WAITING else []
        if begin:
            return begin
        self._learn(record)
        return [NoteTerm(record)]

    def _begin(self, record: Record) -> list[Effect]:
        """Become a member, if the record names this incarnation and this node has the checkpoint that it resumes from."""
        member = record.view.find(self.me)
        if member is None or member.incarnation != self._incarnation:
            return []
        for offer in self._offers:
            if (offer.stage, offer.step) == (member.stage, record.step) and self._counts(offer):
                self.phase = Phase.DONE
                return [Begin(record, offer)]
        return []

    # --- acceptor ---

    def _asked(self, peer: PeerID, asked: RestartPrepare | RestartAccept) -> list[Effect]:
        """Promise or accept, unless a higher ballot was promised. A node that is joining or has resumed does not vote."""
        if self.phase is not Phase.WAITING or asked.epoch != self._newest.epoch + 1:
            return []
        if self._abstains or self.me not in self.members:
            return []
        ballot = asked.ballot
        if ballot.peer != peer or ballot.round > ROUND_MAX:
            return []
        self._round_seen = max(self._round_seen, ballot.round)
        vote = self._present_vote()
        if vote is not None and ballot < vote.promised:
            return [Tell(peer, RestartRefused(asked.epoch, vote.promised))]
        reply: RestartMessage
        if isinstance(asked, RestartPrepare):
            accepted_at = vote.accepted_at if vote is not None else None
            accepted = vote.accepted if vote is not None else None
            vote = Vote(
                epoch=asked.epoch, promised=ballot, accepted_at=accepted_at, accepted=accepted
            )
            reply = RestartPromise(asked.epoch, ballot, accepted_at, accepted)
        else:
            if self._why_not(asked.record) is not None:
                return []
            vote = Vote(
                epoch=asked.epoch, promised=ballot, accepted_at=ballot, accepted=asked.record
            )
            reply = RestartAccepted(asked.epoch, ballot)
        return self._write(vote, Tell(peer, reply))

    @property
    def _abstains(self) -> bool:
        """Whether this node does not know what it has promised for the next term."""
        term = self._newest.epoch + 1
        voted = self._vote.epoch if self._vote is not None else term
        is_replaced = voted > term and history_of(voted) == history_of(term)
        return is_replaced or not self._may_vote

    def _present_vote(self) -> Vote | None:
        """Return this node's vote for the next term. Votes for terms that have started are obsolete."""
        vote = self._vote
        return vote if vote is not None and vote.epoch == self._newest.epoch + 1 else None

    def _why_not(self, record: Record) -> str | None:
        newest = self._newest
        if (record.epoch, record.forks) != (newest.epoch + 1, newest.forks):
            return "it is not of the next term of this history"
        if record.commits_step or not record.members:
            return "it is not the first record of a term"
        return shape_problem(record, stages=self._settings.stages)

    def _write(self, vote: Vote, reply: Tell) -> list[Effect]:
        self._vote = vote
        self._replies.append(reply)
        return [WriteVote(vote)]

    def _written(self, written: VoteWritten) -> list[Effect]:
        reply = self._replies.popleft()
        if not written.ok:
            self.waiting_because = "a writable disk, without which this node cannot vote"
            return []
        if self.phase is Phase.DONE:
            return []
        if reply.peer == self.me:
            assert isinstance(reply.message, RestartPromise | RestartAccepted)
            return self._answered(written.now_s, self.me, reply.message)
        return [reply]

    # --- proposer ---

    def _answered(
        self,
        now_s: float,
        peer: PeerID,
        message: RestartPromise | RestartAccepted | RestartRefused,
    ) -> list[Effect]:
        trying = self._try
        if trying is None or message.epoch != self._newest.epoch + 1:
            return []
        if isinstance(message, RestartRefused):
            if trying.ballot < message.promised and message.promised.round <= ROUND_MAX:
                self._round_seen = max(self._round_seen, message.promised.round)
                self._give_up_try(now_s)
            return []
        if message.ballot != trying.ballot:
            return []
        if isinstance(message, RestartPromise):
            trying.promises[peer] = message
            return self._propose(now_s) if trying.record is None else []
        trying.accepted.add(peer)
        if trying.record is None or not self.members.is_quorum(trying.accepted):
            return []
        return self._announce(now_s, trying.record)

    def _propose(self, now_s: float) -> list[Effect]:
        """Once a quorum has promised, propose the record that may have been decided, or else one from the present checkpoints."""
        trying = self._try
        assert trying is not None
        if not self.members.is_quorum(trying.promises):
            return []
        accepted = [
            (promise.accepted_at, promise.accepted)
            for promise in trying.promises.values()
            if promise.accepted_at is not None and promise.accepted is not None
        ]
        if accepted:
            record: Record | None = max(accepted, key=lambda pair: pair[0])[1]
            assert record is not None
            if self._why_not(record) is not None:
                return []
        else:
            plan = self._plan(now_s)
            record = self._first_record(plan) if plan is not None else None
        if record is None:
            return []
        trying.record = record
        return self._ask(RestartAccept(record.epoch, trying.ballot, record), trying.promises)

    def _announce(self, now_s: float, record: Record) -> list[Effect]:
        told: list[Effect] = [
            Tell(peer, Decided(record)) for peer in self._circle.audience(self.members)
        ]
        return told + self._decided(now_s, record)

    def _first_record(self, plan: _Plan, *, alone: bool = False) -> Record:
        """Return the first record of the next term. If `alone`, the term is forced, and its fork lists the absent members."""
        newest = self._newest
        term = newest.epoch + 1
        forks = newest.forks
        if alone:
            term = begun_alone(newest.epoch, self._rng)
            absent = sorted({*self.members, *self._before} - plan.holders.keys())
            fork = Fork(
                epoch=term,
                after=newest.epoch,
                step=plan.step,
                absent=tuple(absent[:FORK_ABSENT_MAX]),
            )
            forks = (*forks, fork)[-FORKS_MAX:]
        index = self._newest.index + TERM_GAP
        incarnations = {peer: back.incarnation for peer, (_, back) in self._backs.items()}
        incarnations[self.me] = self._incarnation
        members = tuple(
            Member(peer, incarnations[peer], stage, index)
            for peer, stage in sorted(plan.holders.items())
        )
        leader = self.me if self.me in plan.holders else members[0].peer
        return Record(
            index=index,
            epoch=term,
            forks=forks,
            began=began_with(newest, term, plan.step),
            step=plan.step,
            lead=leader,
            members=members,
            previous=self._newest.digest(),
        )

    def _ask(
        self,
        message: RestartPrepare | RestartAccept,
        peers: Sequence[PeerID] | Mapping[PeerID, object],
    ) -> list[Effect]:
        effects: list[Effect] = [Tell(peer, message) for peer in peers if peer != self.me]
        return effects + self._asked(self.me, message)

    def _give_up_try(self, now_s: float) -> None:
        self._try = None
        self._not_before_s = now_s + self._settings.silence_s * self._rng.uniform(0.5, 3.0)

    # --- time ---

    def _tick(self, now_s: float) -> list[Effect]:
        if now_s < self._next_beat_s:
            return []
        self._next_beat_s = now_s + self._settings.heartbeat_s
        if self.phase is Phase.JOINING:
            if now_s < self._join_until_s:
                return []
            self.phase = Phase.WAITING
            return [Join(False)]
        long_ago_s = now_s - _PRESENT_BEATS * self._settings.heartbeat_s
        self._backs = {peer: found for peer, found in self._backs.items() if found[0] >= long_ago_s}
        back = Back(self._incarnation, self._newest, self._offers, not self._abstains)
        effects: list[Effect] = [Tell(peer, back) for peer in self._circle.audience(self.members)]
        return effects + self._introduce(now_s) + self._go_on(now_s)

    def _introduce(self, now_s: float) -> list[Effect]:
        if now_s < self._introduces_s:
            return []
        self._introduces_s = now_s + _INTRODUCE_SILENCES * self._settings.silence_s
        self._has_waited_long = True
        if all(peer in self.members for peer in (self.me, *self._circle.others)):
            return []  # the members of one record know each other
        known = sorted({*self.members, *self._circle.others} - {self.me})
        message = Introduce(tuple(known[:INTRODUCED_MAX]))
        return [Tell(peer, message) for peer in known]

    def _go_on(self, now_s: float) -> list[Effect]:
        trying = self._try
        if trying is not None:
            if now_s >= trying.until_s:
                self._give_up_try(now_s)
                return []
            return self._repeat(trying)
        resume_quorum = self._resume_quorum()
        plan = self._plan(now_s)
        self._circle.look(now_s, lacks_stages=plan is None and resume_quorum.is_quorum)
        if plan is None:
            self.waiting_because = resume_quorum.no_stages(self.waiting_because)
            if self._has_waited_long and not self._settings.copies:  # then any can be forced
                self.waiting_because += _GO_BACK
        elif resume_quorum.is_quorum and self.me not in self.members:
            self.waiting_because = "the last members to agree on where to resume"
        elif not (resume_quorum.is_quorum or self._new_term):
            self.waiting_because = resume_quorum.no_majority(plan.step)
        else:
            return self._stand(now_s, plan, resume_quorum)
        return []

    def _resume_quorum(self) -> ResumeQuorum:
        voting = [peer for peer, (_, back) in self._backs.items() if back.may_vote]
        if not self._abstains:
            voting.append(self.me)
        # A member that is still leaving has yet to write its last checkpoint.
        present = {self.me, *(p for p, (_, back) in self._backs.items() if not back.is_alive(p))}
        return ResumeQuorum(
            members=self.members, others=self._circle.others, present=present, voting=voting
        )

    def _stand(self, now_s: float, plan: _Plan, resume_quorum: ResumeQuorum) -> list[Effect]:
        """Start a ballot after a delay that grows with the rank of this PeerID among the voters that hold the step.

        Without a quorum, the operator has forced the term, so it starts without a vote.
        """
        ranked = sorted(peer for peer in plan.holders if peer in self.members)
        rank = ranked.index(self.me) if self.me in ranked else len(ranked)
        silence_s = self._settings.silence_s
        due_s = self._last_came_s + resume_quorum.patience_silences(newer=plan.newer) * silence_s
        due_s = max(due_s, self._not_before_s) + rank * silence_s
        self.waiting_because = f"the members to agree to resume from step {plan.step}"
        if now_s < due_s:
            return []
        if not resume_quorum.is_quorum:
            return self._announce(now_s, self._first_record(plan, alone=True))
        ballot = Ballot(self._round_seen + 1, self.me)
        self._try = _Try(ballot, now_s + _TRY_SILENCES * self._settings.silence_s)
        return self._ask(RestartPrepare(self._newest.epoch + 1, ballot), self._voters_back())

    def _voters_back(self) -> list[PeerID]:
        return [peer for peer in self._backs if peer in self.members]

    def _repeat(self, trying: _Try) -> list[Effect]:
        """Repeat the request to the voters that have not answered."""
        term = self._newest.epoch + 1
        if trying.record is None:
            silent = [peer for peer in self._voters_back() if peer not in trying.promises]
            return [Tell(peer, RestartPrepare(term, trying.ballot)) for peer in silent]
        accept = RestartAccept(term, trying.ballot, trying.record)
        silent = [peer for peer in trying.promises if peer not in {*trying.accepted, self.me}]
        return [Tell(peer, accept) for peer in silent]

    # --- choosing the step ---

    def _counts(self, offer: Offer) -> bool:
        """Return whether a checkpoint belongs to the newest record's history."""
        if offer.step > self._settings.steps or offer.stage >= self._settings.stages:
            return False
        if offer.epoch > self._newest.epoch or is_overtaken(self._newest, offer.epoch, offer.step):
            return False
        return is_of_history(self._newest, offer.epoch, offer.step)

    def _may_lack_stages(self, offered: Collection[_State]) -> bool:
        """Half of the members are not enough: the other half may have been told to continue alone."""
        present = sum(peer in self.members for peer in (self.me, *self._backs))
        has_every_stage = self._copied_step is not None or self._has_only_initial(offered)
        return has_every_stage and (self._new_term or 2 * present > len(self.members))

    def _has_only_initial(self, offered: Collection[_State]) -> bool:
        """Return whether nothing else is offered, and no absent node can have a trained state."""
        first_step = self._settings.first_step
        if set(offered) != {(0, first_step, INITIAL)}:
            return False
        return self._newest.step == first_step or self._resume_quorum().lacks_nobody

    def _plan(self, now_s: float) -> _Plan | None:
        """Return the newest step with the most stages present. If they are too few, set `waiting_because` and return None."""
        offers = {peer: back.claims for peer, (_, back) in self._backs.items()}
        offers[self.me] = self._offers
        by_step: dict[_State, dict[PeerID, list[Offer]]] = {}
        for peer, held in offers.items():
            for offer in held:
                if self._counts(offer):
                    key = offer.epoch, offer.step, offer.lineage
                    by_step.setdefault(key, {}).setdefault(peer, []).append(offer)
        is_final = self._has_finished and self._newest.step == self._settings.steps
        oldest = self._settings.steps if is_final and not self._new_term else self._copied_step
        plans = [
            _Plan(key[1], _of_most(choose_offers(by_step[key])), newer=key != max(by_step))
            for key in sorted(by_step, reverse=True)
            if key[1] >= (oldest or 0)
        ]
        plan = max(plans, key=lambda plan: plan.stages, default=None)
        if plan is not None and plan.stages == self._settings.stages:
            return plan
        if plan is not None and self._may_lack_stages(by_step):
            return dataclasses.replace(plan, newer=True)
        newest = max(by_step, default=None)
        if newest is None:
            self.waiting_because = "a returning member with a checkpoint of this history"
        else:
            there = {offer.stage for offer in choose_offers(by_step[newest]).values()}
            absent = [stage for stage in range(self._settings.stages) if stage not in there]
            self.waiting_because = (
                f"{INCOMPLETE}: of step {newest[1]} no returning member has stages {absent}"
            )
        return None


def _voters(record: Record) -> View:
    """Return the voters after a record or, if it has no members, the peers that it released."""
    if record.members:
        return View(member for member in record.members if member.peer in record.view.voters)
    return View(tuple(Member(peer, 0, 0, record.index) for peer in sorted(record.let_go)))


def _order(record: Record) -> tuple[int, int]:
    return record.epoch, record.index


def _of_most(offers: Mapping[PeerID, Offer]) -> dict[PeerID, int]:
    """Return peer -> stage for the peers that have their stage's most common file. The smaller hash breaks ties."""
    votes: dict[int, Counter[bytes]] = {}
    for offer in offers.values():
        votes.setdefault(offer.stage, Counter())[offer.root] += 1
    right = {
        stage: min(roots, key=lambda root: (-roots[root], root)) for stage, roots in votes.items()
    }
    return {peer: c.stage for peer, c in offers.items() if c.root == right[c.stage]}
