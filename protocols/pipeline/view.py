"""Members, quorums and records: the replicated log of a pipeline run.

Rules:
  - Record n names the members that decide record n + 1. Any two quorums of one view share a member.
  - A *spare* is a member without a stage. It votes only where the hosts are too few to survive a loss, so that idle
    machines can disappear without ending the quorum.
  - A member is a peer *in one incarnation*: a node that restarted without its memory is a different member.
  - A set of microbatches is an int, with bit i for microbatch i. On the wire it is little-endian bytes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Final

import msgpack

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.term import history_of
from murmura.protocols.schema import Natural, Range, Size, encode

Digest = Annotated[bytes, Size(32, 32)]
MICROBATCHES_MAX: Final = 65_536
"""The limit on a step's microbatches (`protocols.run`)."""
IdSet = Annotated[bytes, Size(0, MICROBATCHES_MAX // 8)]
LOSS_MAX: Final = 1e6
Loss = Annotated[float, Range(-LOSS_MAX, LOSS_MAX)]
"""In nats per token. The bound keeps sums and means finite, even of forged losses."""
INDEX_MAX: Final = 2**30
Index = Annotated[int, Range(0, INDEX_MAX)]
"""A record index or a step. The range lasts 34 years at one per second, and lease generations (`leases`) reserve 31 bits for it."""

MEMBERS_MAX: Final = 16384
SPARE: Final = 1024
"""The `stage` of a spare."""
_VOTERS_MIN: Final = 3
BEGAN_MAX: Final = 8
FORKS_MAX: Final = 8
FORK_ABSENT_MAX: Final = 16
"""Kept small because every record carries them. Reaching one absent member is enough for two histories to meet."""
ROUND_MAX: Final = 2**40
"""No honest member reaches this round. The limit leaves room for a higher one."""


def pack_ids(ids: int) -> bytes:
    """Encode a set of microbatches for the wire."""
    return ids.to_bytes((ids.bit_length() + 7) // 8, "little")


def unpack_ids(raw: bytes) -> int:
    """Inverse of `pack_ids`."""
    return int.from_bytes(raw, "little")


def ids_of(mask: int) -> list[int]:
    """List the microbatches in a set, ascending."""
    found = []
    while mask:
        low = mask & -mask
        found.append(low.bit_length() - 1)
        mask ^= low
    return found


def mask_of(ids: Iterable[int]) -> int:
    """Inverse of `ids_of`."""
    mask = 0
    for index in ids:
        mask |= 1 << index
    return mask


@dataclass(frozen=True, slots=True, order=True)
class Ballot:
    """One member's attempt to get a record decided. Higher ones win; the peer breaks ties, so no two are equal."""

    round: Natural
    peer: PeerID


@dataclass(frozen=True, slots=True)
class Member:
    """A peer that hosts one stage or is a spare, and takes part in decisions."""

    peer: PeerID
    incarnation: Natural
    """Chosen at random when the node starts. It distinguishes a restarted node from its earlier process."""
    stage: Annotated[int, Range(0, SPARE)]
    since: Index
    """Index of the record that admitted or fenced it. What it counted before that record is void."""

    @property
    def is_spare(self) -> bool:
        return self.stage == SPARE


@dataclass(frozen=True, slots=True)
class MemberTally:
    """The microbatches of one step that one member's gradient contains."""

    peer: PeerID
    counted: IdSet


@dataclass(frozen=True, slots=True)
class StageCommit:
    """The result of one stage's all-reduce, which all its replicas hold."""

    gradient_hash: Digest
    """The hash of the reduced gradient's bytes."""
    squared_norm: Annotated[float, Range(0.0)]
    """The squared norm of the mean gradient, in float64. Clipping uses its sum over the stages."""
    state_hash: Annotated[bytes, Size(0, 32)] = b""
    """The hash of the stage's parameters and optimizer state *before* this step, if a joining peer is fetching them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fork:
    """A term that an operator forced without a majority. Others may have done the same elsewhere."""

    epoch: Natural
    after: Natural
    """The term that it resumes from. Terms agreed after that one belong to another history."""
    step: Index
    """The step of its first record. Later steps of earlier terms are not part of this history."""
    absent: Annotated[tuple[PeerID, ...], Size(0, FORK_ABSENT_MAX)] = ()
    """The previous members that its first record omits, sorted. Members keep contacting them and accept their replies."""


@dataclass(frozen=True, slots=True)
class Beginning:
    """A term started at this step, which supersedes any later steps of earlier terms."""

    epoch: Natural
    step: Index


@dataclass(frozen=True, kw_only=True)
class Record:
    """One decision. A *view record* only changes the members; a *step record* also commits an optimizer step.

    Results that take a pass over all members are cached on the record. They are needed often, and all members of a
    simulated swarm share the object.
    """

    index: Index
    epoch: Natural = 0
    """The term. It increases when the run resumes from checkpoints (`restart`), after which steps may repeat."""
    forks: Annotated[tuple[Fork, ...], Size(0, FORKS_MAX)] = ()
    """The most recent forced terms of this history, oldest first. Most runs have none."""
    began: Annotated[tuple[Beginning, ...], Size(0, BEGAN_MAX)] = ()
    """The starts of the most recent terms, oldest first and with increasing steps.

    A new term replaces those that started at the same step or later.
    """
    step: Index
    """The last committed optimizer step, this record's own included."""
    lead: PeerID
    """The leader of the next record, unless it falls silent. It is normally this record's proposer."""
    members: Annotated[tuple[Member, ...], Size(0, MEMBERS_MAX)]
    """Sorted by PeerID. They decide the next record."""
    let_go: Annotated[tuple[PeerID, ...], Size(0, MEMBERS_MAX)] = ()
    """The members released at their own request, because others hold their state. Any other missing member was presumed dead."""
    reduced_at: Ballot | None = None
    """The ballot under which the gradients were reduced; None in a view record."""
    tallies: Annotated[tuple[MemberTally, ...], Size(0, MEMBERS_MAX)] = ()
    stages: Annotated[tuple[StageCommit, ...], Size(0, 1024)] = ()
    loss: Loss | None = None
    """Mean training loss over the step's microbatches, nats per token."""
    held_out_loss: Loss | None = None
    """The validation loss of the parameters of step - 1, if they were evaluated."""
    previous: Annotated[bytes, Size(0, 32)] = b""
    """The digest of the previous record, so histories that differ once differ forever."""

    @property
    def commits_step(self) -> bool:
        return self.reduced_at is not None

    def digest(self) -> bytes:
        return self._digest

    @cached_property
    def _digest(self) -> bytes:
        return hashlib.sha256(msgpack.packb(encode(self))).digest()

    @cached_property
    def view(self) -> View:
        """The members, with the lookups that decisions need."""
        return View(self.members)

    @cached_property
    def counted(self) -> dict[PeerID, int]:
        """The microbatches that each member's gradient contributed."""
        return {entry.peer: unpack_ids(entry.counted) for entry in self.tallies}

    @cached_property
    def verdicts(self) -> dict[bytes, str | None]:
        """Maps a predecessor's digest (b"" for any) to the reason that this record cannot follow it, or to None if it can."""
        return {}


class View:
    """The members after one record, with the lookups that decisions need."""

    __slots__ = (
        "_by_peer",
        "_by_stage",
        "_fewest",
        "_newest",
        "_senior",
        "hosts",
        "members",
        "voters",
    )

    def __init__(self, members: Iterable[Member]) -> None:
        self.members = tuple(members)
        self._by_peer = {member.peer: member for member in self.members}
        self._by_stage: dict[int, list[Member]] = {}
        self.hosts = tuple(member for member in self.members if not member.is_spare)
        spares = sorted((m for m in self.members if m.is_spare), key=lambda m: (m.since, m.peer))
        voting = (*self.hosts, *spares[: max(0, _VOTERS_MIN - len(self.hosts))])
        self.voters = frozenset(member.peer for member in voting)
        for member in self.hosts:
            self._by_stage.setdefault(member.stage, []).append(member)
        self._fewest = min((len(replicas) for replicas in self._by_stage.values()), default=0)
        self._senior = {
            stage: min(members, key=lambda member: member.since)
            for stage, members in self._by_stage.items()
        }
        self._newest = {
            stage: max(member.since for member in members)
            for stage, members in self._by_stage.items()
        }

    def __len__(self) -> int:
        return len(self.members)

    def __contains__(self, peer: PeerID) -> bool:
        return peer in self._by_peer

    def __iter__(self) -> Iterator[PeerID]:
        return iter(self._by_peer)

    def find(self, peer: PeerID) -> Member | None:
        return self._by_peer.get(peer)

    def replicas(self, stage: int) -> list[Member]:
        """Members of one stage, sorted by PeerID."""
        return self._by_stage.get(stage, [])

    def senior(self, stage: int) -> Member | None:
        """The member that has hosted a stage for longest."""
        return self._senior.get(stage)

    def joiners(self, stage: int, index: int) -> list[PeerID]:
        """Members of one stage that record `index` admitted or fenced."""
        if self._newest.get(stage, -1) < index:
            return []
        return [member.peer for member in self.replicas(stage) if member.since == index]

    def staffed(self, stages: int, replicas: int = 1) -> bool:
        """Return whether every stage has at least `replicas` members."""
        return len(self._by_stage) >= stages and self._fewest >= replicas

    def shortage(self, stages: int) -> str:
        """Describe what a view that is not `staffed` waits for."""
        bare = [stage for stage in range(stages) if not self.replicas(stage)]
        return f"peers for stages {bare}" if bare else "more replicas before the first step"

    def is_quorum(self, peers: Collection[PeerID]) -> bool:
        """Return whether `peers` are a quorum: more than half of the voters, or half including the smallest PeerID.

        Two such sets always share a member: two majorities overlap, and of two halves only one has the smallest.
        """
        present = len(self.voters.intersection(peers))
        if present * 2 != len(self.voters):
            return present * 2 > len(self.voters)
        return present > 0 and min(self.voters) in peers


def coverage_problem(record: Record, view: View, *, microbatches: int, stages: int) -> str | None:
    """Return why a step record does not count each microbatch exactly once at every stage, or None."""
    full = (1 << microbatches) - 1
    covered = [0] * stages
    seen: set[PeerID] = set()
    for tally in record.tallies:
        member = view.find(tally.peer)
        if member is None or member.is_spare or tally.peer in seen:
            return f"peer {tally.peer} is not a member with a stage, or is listed twice"
        seen.add(tally.peer)
        counted = unpack_ids(tally.counted)
        if counted & covered[member.stage]:
            return f"stage {member.stage} counts microbatches {ids_of(counted & covered[member.stage])} twice"
        covered[member.stage] |= counted
    for stage, ids in enumerate(covered):
        if ids != full:
            return (
                f"stage {stage} misses microbatches {ids_of(full & ~ids)[:8]} or has foreign ones"
            )
    return None


def membership_problem(record: Record, view: View, *, stages: int) -> str | None:
    """Return why the members of `record` cannot follow those of `view`, or None.

    A new, fenced, moved or restarted member must have the record's index as its `since`, which voids its earlier tally.
    """
    problem = shape_problem(record, stages=stages)
    if problem is not None:
        return problem
    for member in record.members:
        if member.since != record.index and view.find(member.peer) != member:
            return f"peer {member.peer} was changed without being marked"
    return None


def shape_problem(record: Record, *, stages: int) -> str | None:
    """Return why `record` is invalid for this run regardless of its predecessor, or None."""
    previous: PeerID | None = None
    for member in record.members:
        if previous is not None and member.peer <= previous:
            return "the members are not sorted, or one is listed twice"
        previous = member.peer
        if member.stage >= stages and not member.is_spare:
            return f"there is no stage {member.stage}"
        if member.since > record.index:
            return f"peer {member.peer} is admitted by a future record"
    if any(peer in record.view for peer in record.let_go):
        return "a member is both released and listed"
    if record.members and record.lead not in record.view:
        return "the leader is not a member"
    if record.commits_step and len(record.stages) != stages:
        return "a step must be committed by all stages"
    return _forks_problem(record)


def is_of_history(newest: Record, term: int, step: int) -> bool:
    """Return whether a step of a term belongs to the history of `newest`, considering only forced terms."""
    oldest = 0
    for fork in reversed(newest.forks):
        if term >= fork.epoch:
            return history_of(term) == history_of(fork.epoch)
        if term > fork.after or step > fork.step:
            return False
        oldest = fork.after
    return history_of(term) == history_of(oldest)


def began_with(before: Record, term: int, step: int) -> tuple[Beginning, ...]:
    """Return `Record.began` for a term that starts at this step, after the record `before`."""
    kept = (earlier for earlier in before.began if earlier.step < step)
    return (*kept, Beginning(term, step))[-BEGAN_MAX:]


def term_of_step(newest: Record, step: int | None = None) -> int:
    """Return the term that committed a record's step, or an earlier step of its history.

    Later terms have only resumed from it.
    """
    step = newest.step if step is None else step
    return max((term.epoch for term in newest.began if term.step < step), default=0)


def is_overtaken(newest: Record, term: int, step: int) -> bool:
    """Return whether a step of a term is superseded by a later term that started at an earlier step.

    If `newest.began` is full, all older terms count as superseded, because a dropped entry may have superseded them.
    """
    if len(newest.began) == BEGAN_MAX and term < newest.began[0].epoch:
        return True
    return any(step > later.step for later in newest.began if later.epoch > term)


def leads_to(newest: Record, term: int, step: int) -> bool:
    """Return whether a step of a term is in the history of `newest`, and is not superseded."""
    is_past = term <= newest.epoch and not is_overtaken(newest, term, step)
    return is_past and is_of_history(newest, term, step)


def parted_at(newest: Record, term: int, step: int) -> int | None:
    """Return the last step that a step of a term shares with `newest`, or None if it leads there."""
    resumed = [later.step for later in newest.began if later.epoch > term]
    if not is_of_history(newest, term, step):
        return min((step, *resumed, *(fork.step for fork in newest.forks)))
    if is_overtaken(newest, term, step):
        return min(resumed)
    return None


def _forks_problem(record: Record) -> str | None:
    terms = [fork.epoch for fork in record.forks]
    if terms != sorted(set(terms)):
        return "its forced terms are not in order"
    if any(fork.after >= fork.epoch for fork in record.forks):
        return "a forced term resumes from a later one"
    newest = terms[-1] if terms else 0
    if history_of(record.epoch) != history_of(newest) or record.epoch < newest:
        return "its term does not match its history"
    return None
