"""What the status says about audits."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from murmura.protocols.models.model_standing import Steps, unchecked_notice
from murmura.protocols.pipeline.audits.account import steps_of
from murmura.protocols.pipeline.audits.assigning import AUDITED_REPLICAS_MAX
from murmura.protocols.pipeline.audits.core import Audits
from murmura.protocols.pipeline.audits.disputes import Statement, Suspension, is_undone
from murmura.protocols.pipeline.audits.messages import Finding, Obstacle, Outcome
from murmura.protocols.shown import duration
from murmura.protocols.status.pipeline import AuditsStatus, AuditSubjectRow, StageAuditRow
from murmura.swarm.mode import RunContext

NO_AUDITS: Final[AuditsStatus] = {"audits_passed": 0, "audits_failed": 0, "audits": None}
_MISSES_SHOWN: Final = 2
"""One audit without a verdict is normal when members come and go."""
_OBSTACLES: Final[Mapping[Obstacle, str]] = {
    "no-auditor": "no other member that keeps copies has answered",
    "same-machine": "no other machine can check it",
    "no-memory": "no other member has the spare memory for one of its layers",
    "no-weights": "no other member can get its base weights within its disk and `--fetch-max-mb`",
    "downloading": "its auditor is still downloading its base weights",
    "no-copy": "the copies of the audited step have not arrived",
    "no-trace": "its host, or an adjacent one, does not show its work",
    "mismatch": "its host and an adjacent one disagree on what they sent each other",
    "unclear": "its results differ from the auditor's, but rounding may explain that",
}


@dataclass(frozen=True, slots=True)
class AuditReport:
    context: RunContext
    core: Audits

    @property
    def is_undoing(self) -> bool:
        """Whether this node waits to undo another host's work."""
        return self.core.step_max is not None and not self.core.is_suspended(self.context.me)

    @property
    def waiting_for(self) -> str | None:
        core = self.core
        if core.is_suspended(self.context.me):
            return "the end of this node's suspension"
        if core.disputes.step_max(core.situation.record) is not None:
            return f"the return to step {core.step_max:,}, the last one that was audited"
        if core.step_max is not None:
            return f"the return to step {core.step_max:,}, to repeat an interrupted audit"
        return "a second member or the owner to decide an accusation" if core.accusations else None

    @property
    def problems(self) -> Iterator[str]:
        for each in self.core.suspensions:
            if each.subject.host == self.context.me:
                advice = "check its memory, and if it uses a GPU, try `--device cpu`"
                yield f"this node {self._suspension(each)}; {advice}"
        if self.core.accusations:
            yield self._accusation(self.core.accusations[0])

    @property
    def warnings(self) -> Iterator[str]:
        """The last suspension stays after its end, because it explains why steps were repeated."""
        in_force = self.core.suspensions
        for each in in_force or self.core.disputes.suspensions[-1:]:
            if each.subject.host != self.context.me or not in_force:
                yield f"{each.subject.host.short} {self._suspension(each)}"
        for stage, audit in enumerate(self.core.stages):
            is_final = self.core.is_settled and audit.step + 1 < self.context.run.training.steps
            if is_final or audit.misses >= _MISSES_SHOWN:
                since = f" after step {audit.step:,}" if audit.step else ""
                reason = (
                    _OBSTACLES[audit.obstacle] if audit.obstacle else "the last audit did not end"
                )
                yield f"stage {stage} is not audited{since}: {reason}"
        if skipped := self._skipped_steps:
            yield unchecked_notice(skipped)

    @property
    def _skipped_steps(self) -> tuple[Steps, ...]:
        """The unchecked steps that the stages' audits have passed by, and that no host can make up."""
        core = self.core
        audited_step = min(each.step for each in core.stages)
        view = core.situation.record.view
        earlier = (work for work in core.account.unchecked if work.first <= audited_step)
        return steps_of(w for w in earlier if core.is_settled or (w.host and w.host not in view))

    def status(self, outcomes: Mapping[Outcome, int]) -> AuditsStatus:
        """Return the keys for the mode's status section."""
        core = self.core
        return {
            "audits_passed": outcomes.get("passed", 0),
            "audits_failed": outcomes.get("failed", 0),
            "audits": {
                "halted": core.halts,
                "stages": list(map(self._stage_row, range(len(core.stages)))),
                "unchecked_steps": list(map(list, steps_of(core.account.unchecked))),
                "accusations": [
                    {**_subject_row(each.finding), "accuser": str(each.peer)}
                    for each in core.accusations
                ],
                "suspensions": [
                    {**_subject_row(each), "remaining_seconds": round(self._remaining_s(each))}
                    for each in core.suspensions
                ],
            },
        }

    def _stage_row(self, stage: int) -> StageAuditRow:
        audit = self.core.stages[stage]
        return {
            "stage": stage,
            "needed": len(self.core.situation.record.view.replicas(stage)) <= AUDITED_REPLICAS_MAX,
            "audited_step": audit.step if audit.step > self.context.run.first_step else None,
            "obstacle": audit.obstacle,
        }

    def _remaining_s(self, suspension: Suspension) -> float:
        return max(0.0, suspension.until_unix_s - self.core.situation.unix_s)

    def _suspension(self, suspension: Suspension) -> str:
        subject = suspension.subject
        if self.context.is_expelled(subject.host):
            state = "is banned"
        elif suspension in self.core.suspensions:
            state = f"is suspended for another {duration(self._remaining_s(suspension))}"
        else:
            state = "was suspended"
        goes = "went" if is_undone(suspension, self.core.situation.record) else "goes"
        return (
            f"computed stage {subject.stage} wrongly in step {subject.step + 1:,}, and {state};"
            f" the run {goes} back to step {suspension.audited_step:,}"
        )

    def _accusation(self, accusation: Statement) -> str:
        subject = accusation.finding.subject
        host = subject.host.short
        accuser = accusation.peer.short
        auditors = self.core.auditors
        text = (
            f"training is halted: {accuser} accuses {host} of wrong results at stage"
            f" {subject.stage} in step {subject.step + 1:,}"
        )
        others = [peer for peer in auditors.ranked(subject) if peer != accusation.peer]
        if witness := next((p for p in others if auditors.outcome(subject, p) == "passed"), None):
            text += f", but {witness.short} finds them correct"
            remedy = f"`murmura amend --ban {accuser}` continues without the accuser"
        else:
            step = accusation.finding.audited_step
            text += ", which no other member has confirmed"
            if any(auditors.outcome(subject, peer) is None for peer in others):
                text += " yet"
            remedy = f"`murmura amend --ban {host}` removes the host and returns to step {step:,}"
        if not self.context.run.security.owner_key:
            return (
                f"{text}; a further member can check it, or `murmura resume --force` dismisses it"
            )
        return f"{text}; the owner's {remedy}"


def _subject_row(item: Finding | Suspension) -> AuditSubjectRow:
    subject = item.subject
    return {
        "peer_id": str(subject.host),
        "stage": subject.stage,
        "step": subject.step + 1,
        "audited_step": item.audited_step,
    }
