"""Like `scoring.measure`, through the stages of a running pipeline."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from typing import Final, TypeVar

from torch import Tensor

from murmura.node.commands.evaluation.scoring import Results, Selection, windows_of
from murmura.node.commands.evaluation.staged_model import StagedModel
from murmura.node.errors import ControlError
from murmura.node.modes import info_of
from murmura.swarm.inputs.data.corpus.split import Pair
from murmura.swarm.results.staged_inference.client import ANSWERS_MAX
from murmura.swarm.training.answers.asking import ask_in_turn
from murmura.swarm.training.answers.pairs import lead_of
from murmura.swarm.training.answers.questions import Question

_RELEASE_S: Final = 0.25
"""The stages free a closed session's cache in the background."""
Row = TypeVar("Row")
Score = TypeVar("Score")


class StagedScorer:
    """Keeps up to `batch` rows in flight, so that the stages compute at the same time."""

    def __init__(self, model: StagedModel, batch: int, advance: Callable[[int], None]) -> None:
        run = model.stages.run
        self._model = model
        self._workers = min(batch, info_of(run.mode).stages(run) + 1, ANSWERS_MAX // 2)
        self._advance = advance
        self._has_failed = False

    def measure(self, chosen: Selection) -> Results:
        """Raises NodeError."""
        answers = self._each(self._answer, chosen.questions)
        by_start = {question.start: answer for question, answer in answers}
        losses = [loss for _, found in self._each(self._losses, chosen.texts) for loss in found]
        leads = sorted(self._each(lambda i: self._lead(chosen.pairs[i]), range(len(chosen.pairs))))
        return Results(by_start, math.fsum(losses), len(losses), leads=[lead for _, lead in leads])

    def _each(self, score: Callable[[Row], Score], rows: Sequence[Row]) -> list[tuple[Row, Score]]:
        """Rows that exceed a stage's cache quota together are repeated one at a time."""
        scored = []
        refused = []
        pool = ThreadPoolExecutor(self._workers)
        try:
            futures = [pool.submit(score, row) for row in rows]
            for row, future in zip(rows, futures, strict=True):
                error = future.exception()
                if isinstance(error, ControlError) and error.code == "busy":
                    refused.append(row)
                else:
                    scored.append((row, future.result()))
                    self._advance(1)
        except BaseException:
            self._has_failed = True
            raise
        finally:
            pool.shutdown(cancel_futures=True)
        for row in refused:
            time.sleep(_RELEASE_S)
            scored.append((row, score(row)))
            self._advance(1)
        return scored

    def _answer(self, question: Question) -> str:
        model = self._model.language_model()
        model = replace(model, processors=(*model.processors, self._stop_after_failure))
        answers = ask_in_turn(model, [question], math.inf)
        assert answers is not None
        return answers[0]

    def _stop_after_failure(self, tokens: Tensor, logits: Tensor) -> Tensor:
        """Ctrl-C would otherwise wait for whole answers."""
        if self._has_failed:
            raise CancelledError
        return logits

    def _lead(self, pair: Pair) -> float:
        return lead_of(pair, lambda row: math.fsum(self._losses(row)))

    def _losses(self, passage: list[int]) -> list[float]:
        losses = []
        for window in windows_of(passage, self._model.context):
            with closing(self._model.session()) as session:
                found = session.losses([max(token, ~token) for token in window])
            losses += [loss for loss, token in zip(found, window[1:], strict=True) if token >= 0]
        return losses
