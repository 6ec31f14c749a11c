"""Which member audits which host, and what the leader concludes from their findings."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, cast, get_args

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.audits.messages import (
    FindingsReport,
    Job,
    Obstacle,
    Outcome,
    StageAudit,
    Subject,
)
from murmura.protocols.pipeline.view import Record, View

AUDITED_REPLICAS_MAX: Final = 2
"""With more, a majority of a stage's replicas identifies a faulty one."""
_AUDITORS_OWN: Final = ("same-machine", "no-memory", "no-weights", "no-copy")
"""Another member may not have these obstacles."""


def subjects_of(record: Record, before: View) -> list[Subject]:
    """Return the work to audit in the step that a record commits. `before` has computed it."""
    return [
        Subject(record.epoch, record.step - 1, member.stage, member.peer)
        for member in before.members
        if record.counted.get(member.peer)
        and len(before.replicas(member.stage)) <= AUDITED_REPLICAS_MAX
    ]


@dataclass(frozen=True, slots=True)
class Auditors:
    """The members that take part in audits, at one moment."""

    view: View
    reports: Mapping[PeerID, FindingsReport]
    weights: Mapping[PeerID, Collection[int]]
    """The stages whose pretrained weights each needs from no other member."""

    def outcome(self, subject: Subject, peer: PeerID) -> Outcome | None:
        findings = self.reports[peer].findings if peer in self.reports else ()
        return next((each.outcome for each in findings if each.subject == subject), None)

    def ranked(self, subject: Subject) -> list[PeerID]:
        """Return those that may be able to audit a host: its successors, if they have the weights."""
        place = subject.stage, subject.host
        members = sorted(
            (m for m in self.view.members if m.peer in self.reports and m.peer != subject.host),
            key=lambda m: (
                m.is_spare,  # it may be slow, and gets its copies later than the hosts
                subject.stage not in self.weights.get(m.peer, ()),
                (m.stage, m.peer) < place,
                m.stage,
            ),
        )
        return [m.peer for m in members if self.outcome(subject, m.peer) not in _AUDITORS_OWN]


class StepAudit:
    """The leader's audit of all hosts' work on one step."""

    def __init__(self, step: int, subjects: Collection[Subject], deadline_s: float) -> None:
        self.step = step
        self._deadline_s = deadline_s
        self._auditors: dict[Subject, PeerID | None] = dict.fromkeys(subjects)
        self._outcomes: dict[Subject, Outcome] = {}

    @property
    def jobs(self) -> tuple[Job, ...]:
        """The audits that are in progress."""
        return tuple(Job(subject, peer) for subject, peer in self._auditors.items() if peer)

    def look(self, now_s: float, auditors: Auditors) -> None:
        """Collect the outcomes, and replace the auditors that are gone or unable."""
        for subject, peer in list(self._auditors.items()):
            outcome = auditors.outcome(subject, peer) if peer else None
            ranked = auditors.ranked(subject) if now_s < self._deadline_s else []
            if ranked and peer not in ranked:
                self._auditors[subject] = ranked[0]
            elif outcome or not ranked:
                self._outcomes[subject] = outcome or "no-auditor"
                del self._auditors[subject]

    def applied_to(self, stage: int, before: StageAudit, *, is_copied: bool) -> StageAudit:
        """Return a stage's standing, once no jobs remain.

        Args:
          is_copied: The leader has all stages of the step, so the run could return to it.
        """
        outcomes = {found for subject, found in self._outcomes.items() if subject.stage == stage}
        if outcomes <= {"passed"} and is_copied:
            return StageAudit(self.step)
        obstacle = min(outcomes - {"passed"}, default="no-copy")
        if obstacle not in get_args(Obstacle):  # an accusation
            return before
        return StageAudit(before.step, cast("Obstacle", obstacle), before.misses + 1)
