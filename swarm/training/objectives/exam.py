"""The parts of a run's final score, in every mode. All calls block."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, TypeVar

from murmura.protocols.learning.answers import Answers, Earlier, GeneralScore, with_general
from murmura.protocols.run import RunSpec
from murmura.protocols.staged_inference.route import GenerationError
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError
from murmura.swarm.training.answers import general
from murmura.swarm.training.answers.sampled import deadline_after
from murmura.swarm.training.answers.subject import Subject
from murmura.swarm.training.objectives.base import Scoring
from murmura.swarm.training.objectives.registry import objective_kind

log = logging.getLogger(__name__)

_COMPARED_ROWS: Final = 100
"""Independent of time, so that members with the same models and rows reach the same verdict."""
_FAILURES: Final = (CheckpointRefusedError, DataError, GenerationError, MemoryError, RuntimeError)

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True, kw_only=True)
class Exam(Scoring):
    run: RunSpec
    context: int

    def score(self, model: Subject, step: int) -> Answers | None:
        began_s = time.monotonic()
        try:
            answers = self._own_rows(model, step)
        except _FAILURES as error:  # a stage may lack its pretrained weights
            if self.untuned is None or self.run.objective.has_relative_score:
                raise
            log.warning("the model before tuning is not scored: %s", error)
            return replace(self, untuned=None).score(model, step)
        seconds = general.seconds_for(self.run, self.training_s, time.monotonic() - began_s)
        known = if_possible("general knowledge", lambda: self._general(model, seconds))
        return with_general(answers, known, step)

    def rival(self, earlier: Subject, step: int, final: Subject) -> Earlier | None:
        """Like `compare`, and score the checkpoint if it is the better model."""
        found = self.compare(earlier, step, final)
        if found and found.is_better and (answers := self.score(earlier, step)):
            return replace(found, scores=answers.scores)
        return found

    def compare(self, earlier: Subject, step: int, final: Subject) -> Earlier | None:
        """Compare the checkpoint of `step` with the final model, row by row."""
        # The first rows have selected the checkpoint, so they favour it.
        chosen = self.corpus.validation[-_COMPARED_ROWS:]
        return objective_kind(self.run).compare(
            self, chosen, earlier=earlier, final=final, step=step
        )

    def _own_rows(self, model: Subject, step: int) -> Answers | None:
        deadline_s = deadline_after(self.training_s)
        return objective_kind(self.run).score(self, model, step=step, deadline_s=deadline_s)

    def _general(self, model: Subject, seconds: float) -> GeneralScore | None:
        if not (seconds and self.untuned and (chat := self.run.data.chat)):
            return None
        return general.sampled_general(
            general.general_questions(self.tokenizer, chat, self.context, self.corpus),
            before=self.untuned.ask,
            after=model.ask,
            rows=model.batch_rows,
            seconds=seconds,
        )


def if_possible(what: str, score: Callable[[], Result]) -> Result | None:
    """Return None if this part fails, because the other parts are still valid."""
    try:
        return score()
    except _FAILURES as error:
        log.warning("%s is not scored: %s", what, error)
        return None
