"""One node's part in audits: whom to examine, when to halt, and which states to keep.

Rules:
  - The leader chooses a step only after all its calls are answered, and assigns an auditor to each
    host. The auditor chooses the microbatch.
  - A stage's audited step advances when its hosts pass. Members take it from the leader.
  - An accusation halts training, and two further members examine its evidence (`disputes`).
  - The run is finished only when the audit of its last step has ended without an accusation.
  - A restart destroys the transcripts. If one interrupts that audit, the members wait for the hosts,
    and repeat the last step once.
  - Work that no audit has covered stays in the `account`.

Invariant: the run can return to a state from before any fault that lasts. A stage's audited step t
means that its hosts computed step t + 1 correctly, so a lasting fault began later. The leader
advances it only with all stages of step t on its disk, and `pinned` keeps them there and spreads
them. An audit without a verdict advances nothing.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final, assert_never

from murmura.protocols.core import Received, Send
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.audits.account import Account, Repeat, Work
from murmura.protocols.pipeline.audits.assigning import Auditors, StepAudit, subjects_of
from murmura.protocols.pipeline.audits.disputes import AuditState, Disputes, Statement, Suspension
from murmura.protocols.pipeline.audits.events import (
    Dismissed,
    Effect,
    Event,
    Examine,
    Examined,
    Observed,
    Situation,
    StepChosen,
)
from murmura.protocols.pipeline.audits.messages import (
    FINDINGS_MAX,
    Finding,
    FindingsReport,
    Job,
    Outcome,
    StageAudit,
    Subject,
)
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.view import Record, parted_at, term_of_step

REPEAT_S: Final = 5.0
_SILENT_S: Final = 60.0
_AUDIT_S_MAX: Final = 7200.0
_FINAL_S_MAX: Final = 1800.0
"""A finished run waits this long for the audit of its last step."""
_FINAL_REPORT_S: Final = 15.0
"""It waits this long for a leader that sends no reports."""
_RETURN_S: Final = 120.0
"""It waits this long for the hosts with which it could repeat an interrupted audit."""
_INTERRUPTIONS: Final = ("no-auditor", "no-copy", "no-trace")
_RETRY_S: Final = 30.0
_CONFIRMERS: Final = 2
_CONTRADICTIONS: Final = 3
"""In a row. A repeated call can cause one between honest hosts."""


def step_to_return_to(record: Record, disputes: Disputes, account: Account) -> int | None:
    """Return the last step of a record's history that may stay, or None if all may."""
    if (audited := disputes.step_max(record)) is not None:
        return audited
    repeat = account.repeat
    return repeat.back_to if repeat is not None and repeat.is_due(record) else None


class Audits:
    """It lasts across terms.

    Args:
      excludes, is_expelled: See `RunContext`.
    """

    def __init__(
        self,
        me: PeerID,
        settings: LedgerSettings,
        situation: Situation,
        stored: AuditState,
        *,
        excludes: Callable[[PeerID], bool],
        is_expelled: Callable[[PeerID], bool],
        account: Account | None = None,
    ) -> None:
        initial = (StageAudit(settings.first_step),) * settings.stages
        self.stages = stored.stages if len(stored.stages) == settings.stages else initial
        self.situation = situation
        self.disputes = Disputes(stored)
        self.account = account or Account(step=settings.first_step)
        self.accusations: list[Statement] = []
        """The open ones."""
        self.suspensions: list[Suspension] = []
        """Those in force."""
        self.jobs: tuple[Job, ...] = ()
        self.is_settled = False
        """See `FindingsReport`."""
        self._me = me
        self._settings = settings
        self._excludes = excludes
        self._is_expelled = is_expelled
        self._term = stored.term
        self._audit: StepAudit | None = None
        self._chosen_step: int | None = None
        self._overtaken_step: int | None = None
        """The last step is chosen even during another audit, whose verdicts must still count."""
        self._examining: Subject | None = None
        self._results: dict[Subject, tuple[float, Finding]] = {}
        self._contradictions: Counter[PeerID] = Counter()
        self._heard: dict[PeerID, tuple[float, FindingsReport]] = {}
        self._told: dict[PeerID, tuple[float, tuple[FindingsReport, Repeat | None]]] = {}
        self._have_settled: dict[PeerID, bool] = {}
        """By the members' accounts of the last step."""
        self._finished_s = self._interrupted_s = math.inf

    @property
    def step_max(self) -> int | None:
        """The step to which the run must return, if it must."""
        return step_to_return_to(self.situation.record, self.disputes, self.account)

    @property
    def halts(self) -> bool:
        return bool(self.accusations) or self.step_max is not None

    @property
    def is_busy(self) -> bool:
        """Whether an audit is in progress, or has halted the run."""
        return bool((self._audit and self._leads) or self.jobs or self.halts)

    @property
    def pinned(self) -> frozenset[int]:
        """The steps whose copies every member needs."""
        if self.is_settled:
            return frozenset()
        subjects = [job.subject for job in self.jobs]
        subjects += [each.finding.subject for each in self.accusations]
        steps = {self._chosen_step, self._overtaken_step, self.step_max}
        if self.situation.record.step == self._settings.steps:
            steps.add(self._settings.steps - 1)
        steps.update(each.finding.audited_step for each in self.accusations)
        steps.update((each.step for each in self.stages), (each.step for each in subjects))
        return frozenset(step for step in steps if step is not None)

    @property
    def state(self) -> AuditState:
        """A finished run keeps only its last copies, so an extension can return only to those."""
        last = self._settings.steps
        return AuditState(
            term=self._term,
            stages=tuple(
                StageAudit(last) if self.is_settled and each.step + 1 == last else each
                for each in self.stages
            ),
            statements=tuple(self.disputes.statements),
            suspensions=tuple(self.disputes.suspensions),
        )

    @property
    def report(self) -> FindingsReport:
        situation = self.situation
        findings = [*self.disputes.own_findings(self._me, situation.unix_s, situation.record)]
        findings += [finding for _, finding in self._results.values()]
        report = FindingsReport(
            term=self._term, findings=tuple(dict.fromkeys(findings))[:FINDINGS_MAX]
        )
        if not self._leads:
            return report
        return replace(report, stages=self.stages, jobs=self.jobs, settled=self.is_settled)

    @property
    def auditors(self) -> Auditors:
        reports = {peer: report for peer, (_, report) in self._heard.items()}
        reports[self._me] = self.report
        situation = self.situation
        return Auditors(situation.record.view, reports, situation.weights)

    def is_suspended(self, peer: PeerID) -> bool:
        return any(each.subject.host == peer for each in self.suspensions)

    def handle(self, event: Event) -> list[Effect]:
        """Handle one event, and return its effects in order."""
        match event:
            case Observed():
                before = self.situation.record.view
                self.account = self.account.following(event.situation.record, before)
                self.situation = event.situation
                self._follow_term(event.situation.record)
            case Received(message=Account() as account):
                self._hear_account(event.peer, account)
            case Received():
                self._hear(event.now_s, event.peer, event.message)
            case StepChosen(now_s, record, before):
                self._overtaken_step = self.jobs[0].subject.step if self.jobs else None
                self._chosen_step = step = record.step - 1
                self._audit = StepAudit(step, subjects_of(record, before), now_s + _AUDIT_S_MAX)
            case Examined():
                self._examined(event.now_s, event.subject, event.outcome)
            case Dismissed():
                for each in self.accusations:
                    self.disputes.hear(self._me, replace(each.finding, outcome="dismissed"))
            case _:
                assert_never(event)
        return self._review(event.now_s)

    # --- events ---

    def _follow_term(self, record: Record) -> None:
        """A rollback ends the audit in progress, and may discard audited states."""
        if record.epoch == self._term:
            return
        shared = (parted_at(record, self._term, each.step) for each in self.stages)
        self.stages = tuple(
            each if step is None else StageAudit(step)
            for each, step in zip(self.stages, shared, strict=True)
        )
        self._term = record.epoch
        self._audit = self._chosen_step = self._overtaken_step = None
        self._have_settled.clear()
        self._finished_s = self._interrupted_s = math.inf
        self.is_settled = False

    def _hear(self, now_s: float, peer: PeerID, report: FindingsReport) -> None:
        record = self.situation.record
        if peer not in record.view or self.is_suspended(peer):
            return
        if peer not in self._heard:  # it may not have been listening before
            self._told.pop(peer, None)
        self._heard[peer] = now_s, report
        for finding in report.findings:
            is_possible = (
                finding.audited_step <= finding.subject.step or finding.outcome == "confirmed"
            )
            if is_possible and self._is_known(finding.subject):
                self._note(peer, finding)
                if peer == self.situation.leader and finding.outcome == "confirmed":
                    self.disputes.align(finding)

    def _hear_account(self, peer: PeerID, theirs: Account) -> None:
        record = self.situation.record
        if peer not in record.view or self.is_suspended(peer):
            return
        self.account = self.account.informed_by(peer, theirs)
        if (theirs.term, theirs.step) == (self._term, self._settings.steps):
            self._have_settled[peer] = theirs.settled
        repeat = theirs.repeat
        if repeat and repeat.is_due(record) and self._may_repeat_from(repeat.back_to):
            self.account = replace(self.account, repeat=repeat)

    def _is_known(self, subject: Subject) -> bool:
        record = self.situation.record
        is_past = (subject.term, subject.step) < (record.epoch, record.step)
        return is_past and subject.stage < self._settings.stages

    def _note(self, peer: PeerID, finding: Finding) -> None:
        if not self.is_settled:  # the members may have taken the model home
            self.disputes.hear(peer, finding)
        subject = finding.subject
        if finding.outcome == "passed" and subject.host != peer and subject.term == self._term:
            # A host that has failed and been repaired does not vouch for its former self.
            failures = (s for s in self.disputes.suspensions if s.subject.host == subject.host)
            first = max((each.audited_step + 1 for each in failures), default=0)
            self.account = self.account.without(Work(first, subject.step + 1, subject.host))

    def _examined(self, now_s: float, subject: Subject, outcome: Outcome) -> None:
        self._examining = None
        if outcome == "passed":
            del self._contradictions[subject.host]
        elif outcome == "contradicted":
            self._contradictions[subject.host] += subject not in self._results
            if self._contradictions[subject.host] < _CONTRADICTIONS:
                outcome = "mismatch"
        # A member that has joined during the halt knows the audited step only from the accusation.
        claimed = (a.finding.audited_step for a in self.accusations if a.finding.subject == subject)
        audited_step = max(self.stages[subject.stage].step, min(claimed, default=0))
        finding = Finding(subject, outcome, min(audited_step, subject.step))
        self._results[subject] = now_s, finding
        if subject.step in self.pinned:  # otherwise no member could confirm it
            self._note(self._me, finding)

    # --- decisions ---

    @property
    def _leads(self) -> bool:
        return self.situation.takes_part and self.situation.leader == self._me

    @property
    def _leaders_report(self) -> FindingsReport | None:
        _, report = self._heard.get(self.situation.leader, (0.0, None))
        return report if report and report.term == self._term else None

    def _review(self, now_s: float) -> list[Effect]:
        self._decide_disputes()
        view = self.situation.record.view
        self._heard = {
            peer: heard
            for peer, heard in self._heard.items()
            if peer in view and now_s < heard[0] + _SILENT_S and not self.is_suspended(peer)
        }
        if self._leads:
            self._lead(now_s)
        else:
            self._follow_leader()
        self._settle(now_s)
        pinned = self.pinned
        self._results = {s: result for s, result in self._results.items() if s.step in pinned}
        if not self.situation.takes_part or self.is_suspended(self._me):
            return []
        return [*self._examine(now_s), *self._tell(now_s)]

    def _decide_disputes(self) -> None:
        unix_s = self.situation.unix_s
        record = self.situation.record
        self.disputes.decide(
            unix_s, record, self.stages, excludes=self._excludes, is_expelled=self._is_expelled
        )
        self.accusations = self.disputes.open(record)
        self.suspensions = self.disputes.in_force(unix_s, record)

    def _lead(self, now_s: float) -> None:
        self.jobs = ()
        if (audit := self._audit) is None or self.step_max is not None:
            return
        audit.look(now_s, self.auditors)
        self.jobs = audit.jobs
        is_copied = audit.step in self.situation.copied_steps
        if not (self.jobs or self.halts) and (is_copied or not self.situation.is_copying):
            self.stages = tuple(
                audit.applied_to(stage, before, is_copied=is_copied)
                for stage, before in enumerate(self.stages)
            )
            self._audit = None

    def _follow_leader(self) -> None:
        """`_audit` stays until the leader has concluded it, in case this member takes over."""
        report = self._leaders_report
        self.jobs = tuple(j for j in report.jobs if self._is_known(j.subject)) if report else ()
        if report and len(report.stages) == len(self.stages) and not self.halts:
            self.stages = tuple(
                theirs if ours.step <= theirs.step < self.situation.record.step else ours
                for ours, theirs in zip(self.stages, report.stages, strict=True)
            )
        if self._audit and any(each.step == self._audit.step for each in self.stages):
            self._audit = None

    def _settle(self, now_s: float) -> None:
        if self.situation.record.step < self._settings.steps or self.halts or self.is_settled:
            return
        self._finished_s = min(self._finished_s, now_s)
        report = None if self._leads else self._leaders_report
        if report is not None:
            has_ended = report.settled
        elif self._leads and self._audit is not None:
            has_ended = False
        elif self._is_interrupted:
            self._interrupted_s = min(self._interrupted_s, now_s)
            has_ended = now_s >= self._interrupted_s + _RETURN_S
            if not has_ended and (repeat := self._possible_repeat()):
                self.account = replace(self.account, repeat=repeat)
                return
        elif self._leads:
            has_ended = True
        else:
            has_ended = now_s >= self._finished_s + _FINAL_REPORT_S
        if has_ended or now_s >= self._finished_s + _FINAL_S_MAX:
            self.is_settled = True
            self.account = replace(self.account, settled=True)
            self._audit = None

    @property
    def _is_interrupted(self) -> bool:
        """Whether the last step lacks a verdict that training it again could bring."""
        step = self._settings.steps - 1
        is_dismissed = any(s.finding.subject.step == step for s in self.disputes.statements)
        if is_dismissed or any(self._have_settled.values()) or not self._may_repeat_from(step):
            return False
        has_seen_end = self._chosen_step == step and self._audit is None
        obstacles = {each.obstacle for each in self.stages if each.step < step}
        return not obstacles.isdisjoint(_INTERRUPTIONS if has_seen_end else (None, *_INTERRUPTIONS))

    def _may_repeat_from(self, step: int) -> bool:
        """Any member can ask for it, so it happens once, and loses no audited state."""
        account = self.account
        last = self._settings.steps
        was_repeated = account.repeat is not None and account.repeat.step == last
        oldest = max(self._settings.first_step + 1, min(each.step for each in self.stages))
        return oldest <= step < last == account.step and not (account.settled or was_repeated)

    def _possible_repeat(self) -> Repeat | None:
        """As the leader, decide on it once all stages have hosts that will follow."""
        record = self.situation.record
        others = (peer for peer in record.view if peer != self._me)
        all_answer = all(peer in self._heard and peer in self._have_settled for peer in others)
        steps = list(filter(self._may_repeat_from, self.situation.resumable_steps))
        if self._leads and steps and all_answer:
            return Repeat(term=term_of_step(record), step=record.step, back_to=max(steps))
        return None

    def _examine(self, now_s: float) -> Iterator[Effect]:
        """Examine one subject at a time."""
        is_free = self._examining is None and self.step_max is None and not self.is_settled
        if is_free and (examine := next(self._duties(now_s), None)):
            self._examining = examine.subject
            yield examine

    def _duties(self, now_s: float) -> Iterator[Examine]:
        for accusation in self.accusations:
            subject = accusation.finding.subject
            if subject in self._results:
                ended_s, finding = self._results[subject]
                is_due = finding.outcome not in ("passed", "failed") and now_s >= ended_s + _RETRY_S
            else:
                others = [peer for peer in self.auditors.ranked(subject) if peer != accusation.peer]
                is_due = self._me in others[:_CONFIRMERS]
            if is_due and accusation.peer != self._me:
                yield Examine(subject, accusation.peer)
        for job in self.jobs:
            if job.auditor == self._me != job.subject.host and job.subject not in self._results:
                yield Examine(job.subject)

    def _tell(self, now_s: float) -> Iterator[Effect]:
        view = self.situation.record.view
        report = self.report
        news = report, self.account.repeat
        self._told = {peer: told for peer, told in self._told.items() if peer in view}
        for peer in view:
            told_s, told = self._told.get(peer, (-math.inf, None))
            if peer != self._me and (told != news or now_s >= told_s + REPEAT_S):
                self._told[peer] = now_s, news
                yield Send(peer, self.account)
                yield Send(peer, report)
