"""Judges a pipeline's stored models by what one node knows of the run's history and audits."""

from __future__ import annotations

from dataclasses import dataclass

from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.pipeline.audits.account import Account
from murmura.protocols.pipeline.audits.disputes import AuditState, Disputes, has_faulty_work
from murmura.protocols.pipeline.view import Record, parted_at


@dataclass(frozen=True, slots=True)
class Evidence:
    newest: Record | None
    """None if the journal is lost."""
    audits: AuditState
    account: Account | None
    """None in a run without audits."""
    inherited: Account | None = None
    """That of the weights with which the run has continued after a recut ended its audits."""

    def standing(self, term: int, step: int) -> ModelStanding:
        """See `protocols.models.model_standing.Judge`."""
        if self.faulty_after(term, step) is not None:
            return ModelStanding(undone="faulty", is_settled=False)
        if self._is_superseded(term, step):
            return ModelStanding(undone="superseded", is_settled=False)
        disputed = self.disputed_after
        if disputed is not None and step <= disputed:
            disputed = None
        if (account := self.account) is None:
            marked = self.inherited.unchecked_steps(step) if self.inherited else None
            return ModelStanding(
                is_settled=disputed is None, unchecked=marked, disputed_after=disputed
            )
        if self.newest is not None and self.newest.epoch != account.term:
            account = account.following(self.newest, self.newest.view)
        is_settled = account.settled and step <= account.step
        unchecked = account.unchecked_steps(step)
        return ModelStanding(is_settled=is_settled, unchecked=unchecked, disputed_after=disputed)

    def faulty_after(self, term: int, step: int) -> int | None:
        """Return the last sound step of a model that has a suspended host's work."""
        if (newest := self.newest) is None:
            return None
        found = (s for s in self.audits.suspensions if has_faulty_work(s, newest, term, step))
        return min((suspension.audited_step for suspension in found), default=None)

    @property
    def disputed_after(self) -> int | None:
        """The last step without the work of a host that is accused, and whose work is not undone yet."""
        if self.newest is None:
            return None
        disputes = Disputes(self.audits)
        steps = [each.finding.audited_step for each in disputes.open(self.newest)]
        if (confirmed := disputes.step_max(self.newest)) is not None:
            steps.append(confirmed)
        return min(steps, default=None)

    def _is_superseded(self, term: int, step: int) -> bool:
        """A full disk may have kept the journal from recording the term of a checkpoint."""
        newest = self.newest
        if newest is None or term >= newest.epoch:
            return False
        return parted_at(newest, term, step) is not None
