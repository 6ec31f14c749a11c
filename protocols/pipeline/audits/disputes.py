"""Accusations, and the suspensions that follow from them.

Invariant: no member can get another suspended by itself. A suspension needs the owner's ban, or two
members that each say `failed` or `confirmed`. An honest member says `failed` only after it has
recomputed a trace that the host has signed, and `confirmed` only after it has applied this rule. So
the first honest member to suspend a host has heard of an honest recomputation, unless two members lie.
A contradiction is never counted, because a trainer that relays tensors can cause one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.audits.messages import Finding, StageAudit, Subject
from murmura.protocols.pipeline.copies.messages import Seconds
from murmura.protocols.pipeline.view import Index, Record, leads_to
from murmura.protocols.schema import Natural, Size

SUSPENSION_S: Final = 3600.0
"""It doubles with each further suspension of a host."""
_DOUBLINGS_MAX: Final = 8
_STATEMENTS_PER_PEER: Final = 16
_KEPT_MAX: Final = 1024
_PROOFS: Final = ("failed", "confirmed")
_ACCUSATIONS: Final = (*_PROOFS, "contradicted")


@dataclass(frozen=True, slots=True)
class Statement:
    """An accusation or a dismissal, with the member from which this node has received it."""

    peer: PeerID
    finding: Finding


@dataclass(frozen=True, slots=True)
class Suspension:
    subject: Subject
    audited_step: Index
    until_unix_s: Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditState:
    """What a node keeps on disk, so that a restart lifts no halt and no suspension."""

    term: Natural = 0
    stages: Annotated[tuple[StageAudit, ...], Size(0, 1024)] = ()
    statements: Annotated[tuple[Statement, ...], Size(0, _KEPT_MAX)] = ()
    suspensions: Annotated[tuple[Suspension, ...], Size(0, _KEPT_MAX)] = ()


def is_undone(item: Finding | Suspension, record: Record) -> bool:
    """Return whether the run has returned to the audited step, or further."""
    term = item.subject.term
    return term < record.epoch and not leads_to(record, term, item.audited_step + 1)


def has_faulty_work(suspension: Suspension, record: Record, term: int, step: int) -> bool:
    """Return whether the state after a step of a term is one that this suspension undoes."""
    if step <= suspension.audited_step:
        return False
    if not is_undone(suspension, record):
        return term <= record.epoch
    found_in = suspension.subject.term
    returns = (
        each.epoch
        for each in record.began
        if each.epoch > found_in and each.step <= suspension.audited_step
    )
    return term < min(returns, default=found_in + 1)


class Disputes:
    def __init__(self, stored: AuditState) -> None:
        self.statements = list(stored.statements)
        self.suspensions = list(stored.suspensions)

    def hear(self, peer: PeerID, finding: Finding) -> None:
        """Keep a member's accusation or dismissal. A host has no say in its own case."""
        statement = Statement(peer, finding)
        if finding.outcome not in (*_ACCUSATIONS, "dismissed") or peer == finding.subject.host:
            return
        if statement in self.statements or self._is_decided(finding.subject):
            return
        earlier = [each for each in self.statements if each.peer == peer]
        if len(earlier) >= _STATEMENTS_PER_PEER:
            self.statements.remove(min(earlier, key=lambda each: each.finding.subject))
        self.statements = [*self.statements, statement][-_KEPT_MAX:]

    def decide(
        self,
        now_unix_s: float,
        record: Record,
        stages: tuple[StageAudit, ...],
        *,
        excludes: Callable[[PeerID], bool],
        is_expelled: Callable[[PeerID], bool],
    ) -> None:
        """Suspend the hosts whose faults are confirmed, and forget what banned members have said."""
        self.statements = [each for each in self.statements if not excludes(each.peer)]
        disputed = {each.finding.subject for each in self.open(record)}
        for subject in sorted({each.finding.subject for each in self.statements}):
            about = [each for each in self.statements if each.finding.subject == subject]
            provers = {each.peer for each in about if each.finding.outcome in _PROOFS}
            if len(provers) > 1 or (about and subject in disputed and is_expelled(subject.host)):
                claimed = min(each.finding.audited_step for each in about)
                # Accusers cannot make this node give up a state that it knows to be audited.
                self._suspend(now_unix_s, subject, max(claimed, stages[subject.stage].step))

    def align(self, finding: Finding) -> None:
        """Take the leader's word on the step to return to. Members that differed could not resume."""
        self.suspensions = [
            replace(each, audited_step=finding.audited_step)
            if each.subject == finding.subject
            else each
            for each in self.suspensions
        ]

    def open(self, record: Record) -> list[Statement]:
        """Return the accusations that halt the run."""
        dismissed = {s.finding.subject for s in self.statements if s.finding.outcome == "dismissed"}
        return [
            each
            for each in self.statements
            if each.finding.subject not in dismissed and not is_undone(each.finding, record)
        ]

    def in_force(self, now_unix_s: float, record: Record) -> list[Suspension]:
        """A suspension lasts at least until the host's work is undone."""
        return [
            each
            for each in self.suspensions
            if now_unix_s < each.until_unix_s or not is_undone(each, record)
        ]

    def step_max(self, record: Record) -> int | None:
        """Return the step to which the history of this record must return, if it must."""
        due = (each.audited_step for each in self.suspensions if not is_undone(each, record))
        return min(due, default=None)

    def own_findings(self, me: PeerID, now_unix_s: float, record: Record) -> Iterator[Finding]:
        """Yield what this node tells the other members."""
        yield from (each.finding for each in self.statements if each.peer == me)
        for each in self.in_force(now_unix_s, record):
            yield Finding(each.subject, "confirmed", each.audited_step)

    def _is_decided(self, subject: Subject) -> bool:
        return any(each.subject == subject for each in self.suspensions)

    def _suspend(self, now_unix_s: float, subject: Subject, audited_step: int) -> None:
        earlier = sum(each.subject.host == subject.host for each in self.suspensions)
        until_unix_s = now_unix_s + SUSPENSION_S * 2 ** min(earlier, _DOUBLINGS_MAX)
        self.suspensions.append(Suspension(subject, audited_step, until_unix_s))
        del self.suspensions[:-_KEPT_MAX]
        self.statements = [
            each
            for each in self.statements
            if each.peer != subject.host and each.finding.subject != subject
        ]
