"""Have a run's final model scored once, and remember the result."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.answers import Answers, answers_text
from murmura.protocols.run import RunSpec
from murmura.swarm.answers.stored import Scored, read_scored, write_scored

log = logging.getLogger(__name__)

_POLL_S: Final = 0.25


def whole_run_seconds(run: RunSpec, seconds: float, steps: int) -> float:
    """Estimate the time of all steps from that of some. A node that has resumed has timed only the last."""
    return seconds * (run.training.steps - run.first_step) / max(1, steps)


class FinalScore:
    """Scores each final model once.

    Args:
      final_model: returns a name of the final model, or None while there is none.
    """

    def __init__(self, run: RunSpec, folder: Path, final_model: Callable[[], str | None]) -> None:
        self.wanted = run.has_conversations
        """Cleared on a node that cannot ask."""
        self._run = run
        self._folder = folder
        self._final_model = final_model
        self._latest: Scored | None = None

    @property
    def pending(self) -> bool:
        return self.wanted and self._current is None

    @property
    def answers(self) -> Answers | None:
        return self._current.answers if self._current else None

    @property
    def _current(self) -> Scored | None:
        return self._latest if self._latest and self._latest.model == self._final_model() else None

    async def run(self, measure: Callable[[], Awaitable[Answers | None]]) -> None:
        """Never raises: a run finishes without its score."""
        if self.wanted:
            self._latest = await trio.to_thread.run_sync(read_scored, self._folder, self._run)
        while self.wanted:
            if self.pending and (model := self._final_model()) is not None:
                await self._score(model, measure)
            await trio.sleep(_POLL_S)

    async def _score(self, model: str, measure: Callable[[], Awaitable[Answers | None]]) -> None:
        answers = None
        try:
            answers = await measure()
        except Exception as error:  # noqa: BLE001 - such as a lack of memory, or a stage that left
            log.warning("the final model's answers are not scored: %s", error)
        result = Scored(str(self._run.phase_id), model, answers)
        if answers is not None:
            log.info("answers: %s", answers_text(answers))
        try:
            await trio.to_thread.run_sync(write_scored, self._folder, result)
        except OSError as error:
            log.warning("cannot save the score of the answers: %s", error.strerror)
        self._latest = result
