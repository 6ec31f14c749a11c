"""A node's disk: the journal, checkpoints and votes, and what power that goes takes along."""

from __future__ import annotations

import hashlib
from collections import deque
from dataclasses import dataclass, field

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.recovery.former_members import FormerMembers, decides_after
from murmura.protocols.pipeline.recovery.restart_events import Disk, Vote
from murmura.protocols.pipeline.recovery.restart_messages import Offer
from murmura.protocols.pipeline.view import Record, is_of_history

OFFERS_KEPT = 3


def root_of(record: Record, stage: int, damage: str = "") -> bytes:
    """Return the hash of a stage's file at the step that a record committed."""
    return hashlib.sha256(repr((record.digest(), stage, damage)).encode()).digest()


@dataclass(slots=True)
class SimDisk:
    """What is durable, and what is being written."""

    newest: Record | None = None
    before: tuple[PeerID, ...] = ()
    claims: deque[Offer] = field(default_factory=lambda: deque(maxlen=OFFERS_KEPT))
    """Newest first."""
    journal: list[Record] = field(default_factory=list)
    """All records that it has learned, oldest first."""
    committed: dict[bytes, Record] = field(default_factory=dict)
    """By digest, the records that committed the steps of its claims."""
    vote: Vote | None = None
    damaged: bool = False
    """The vote is there and cannot be read."""
    incarnation: int | None = None
    """As whom its node waits; None once that one has begun."""

    lives: int = 0
    """How often its node was in the run, or had its vote damaged: whom it waited as before is over."""

    def note(self, record: Record) -> None:
        """Keep a record, and where its term began."""
        before = self.newest
        if before is not None and (record.epoch, record.index) <= (before.epoch, before.index):
            return
        if before is not None and record.epoch != before.epoch:
            self.before = tuple(before.view)
        self.newest = record
        self.journal.append(record)

    def in_run(self) -> None:
        """Whom it waited as is over, and a vote that cannot be read is replaced."""
        self.incarnation = None
        self.lives += 1
        if self.damaged:
            self.vote, self.damaged = None, False

    def join(self, record: Record) -> None:
        """Its node is a member by this record. What is of another history is put aside: it never counts again."""
        if self.newest is not None and not is_of_history(record, self.newest.epoch, 0):
            self.newest = self.vote = None
            self.claims.clear()
            self.journal.clear()
        self.note(record)
        self.in_run()

    def keep(self, record: Record, stage: int, damage: str = "") -> None:
        """A checkpoint is whole on the disk."""
        root = root_of(record, stage, damage)
        if any((c.stage, c.lineage) == (stage, record.digest()) for c in self.claims):
            return
        self.committed[record.digest()] = record
        self.claims.appendleft(Offer(stage, record.step, record.epoch, record.digest(), root))

    def found(self, me: PeerID) -> Disk | None:
        """Return what a process finds that starts now; None when there is nothing to go on from."""
        if self.newest is None or not (self.claims or decides_after(self.newest, me)):
            return None
        return Disk(
            newest=self.newest,
            before=self.before,
            others=self._others(),
            claims=tuple(self.claims),
            vote=None if self.damaged else self.vote,
            may_vote=not self.damaged,
            incarnation=None if self.damaged else self.incarnation,
        )

    def _others(self) -> tuple[PeerID, ...]:
        """As the daemon's shell does it (swarm.pipeline.recovery.restarting)."""
        records = [self.committed[offer.lineage] for offer in self.claims]
        oldest = min(records, key=lambda record: (record.epoch, record.index), default=None)
        former_members = FormerMembers(oldest)
        for record in (*self.journal, *records):
            former_members.add(record)
        return former_members.peers


def holders(disks: dict[PeerID, SimDisk], record: Record) -> dict[int, set[PeerID]]:
    """Return who has a checkpoint of the step that this record committed, by stage."""
    found: dict[int, set[PeerID]] = {}
    for peer, disk in disks.items():
        for offer in disk.claims:
            if offer.lineage == record.digest():
                found.setdefault(offer.stage, set()).add(peer)
    return found
