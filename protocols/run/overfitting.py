"""Decides whether an earlier checkpoint is better than a run's newest model.

The final score compares the two row by row. Until then, and for plain text, the only evidence is the
validation curve, which counts unless it rests on a few conversations.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from murmura.protocols.learning.answers import Answers, Earlier, earlier_text
from murmura.protocols.learning.evidence import ROWS_MIN
from murmura.protocols.learning.validation import Validation, ValidationHistory
from murmura.protocols.run.spec import RunSpec
from murmura.protocols.run.traits import Feature

_THIN: Final = ", which may be noise; `murmura eval --best` scores the earlier model"


def rival_of(run: RunSpec, history: ValidationHistory) -> Validation | None:
    """Return a trained checkpoint whose validation loss is below that of the newest model."""
    best = history.best
    is_between = best is not None and run.first_step < best.step < run.training.steps
    return best if is_between and history.has_risen else None


@dataclass(frozen=True, slots=True)
class Overfitting:
    run: RunSpec
    history: ValidationHistory
    answers: Answers | None = None

    @property
    def warnings(self) -> tuple[str, ...]:
        """Not empty if an earlier model, trained or not, is better beyond the noise."""
        if (earlier := self._compared) is None:
            return self.history.warnings if self._has_rows else ()
        advice = "that model is the run's result"
        return (f"the model is overfitting: {earlier_text(earlier)}; {advice}",) * earlier.is_better

    @property
    def better_step(self) -> int | None:
        """The step of a trained checkpoint to save instead of the final model."""
        rival = self.rival
        has_jumped = self._compared is None and bool(self.jump_problem)
        return rival.step if rival and (self.warnings or has_jumped) else None

    @property
    def result_step(self) -> int | None:
        """The step that commands take instead of the newest, once the run has ended or diverged."""
        best = self.history.best
        if self.history.diverged_at is not None and best and best.step > self.run.first_step:
            return best.step if self._keeps_best else None
        has_ended = self.history.loss_at(self.run.training.steps) is not None
        return self.better_step if has_ended else None

    @property
    def finding(self) -> str:
        """What is known about a trained checkpoint with a lower validation loss, if there is one."""
        if (rival := self.rival) is None:
            return ""
        if self._compared:
            return earlier_text(self._compared)
        last = self.history.entries[-1]
        return (
            f"the validation loss rose from {rival.loss:.4g} at step {rival.step:,} to"
            f" {last.loss:.4g} at step {last.step:,}" + ("" if self.warnings else _THIN)
        )

    @property
    def jump_problem(self) -> str:
        """On a few rows, one confident mistake is a jump, so it must also undo all training."""
        entries = self.history.entries
        if not entries or (not self._has_rows and entries[-1].loss <= entries[0].loss):
            return ""
        return self.history.jump_problem(has_owner=bool(self.run.security.owner_key))

    @property
    def rival(self) -> Validation | None:
        """The checkpoint that may turn out to be the result."""
        return rival_of(self.run, self.history) if self._keeps_best else None

    @property
    def _keeps_best(self) -> bool:
        return all(map(self.run.traits.has, (Feature.BEST_MODEL, Feature.SHARED_MODEL)))

    @property
    def _compared(self) -> Earlier | None:
        earlier = self.answers.earlier if self.answers else None
        return earlier if earlier and self.rival and earlier.step == self.rival.step else None

    @property
    def _has_rows(self) -> bool:
        return not self.run.has_conversations or self.run.training.evaluation_samples >= ROWS_MIN
