"""Have a run's final model scored once, and remember the result."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import trio

from murmura.protocols.learning.answers import Answers, answers_text
from murmura.protocols.run import RunSpec
from murmura.swarm.training.answers.stored import Scored, read_scored, write_scored

log = logging.getLogger(__name__)

_POLL_S: Final = 0.25

Store: TypeAlias = Callable[[str, Callable[[], object]], Awaitable[None]]


def whole_run_seconds(run: RunSpec, seconds: float, steps: int) -> float:
    """Estimate the time of all steps from that of some. A node that has resumed has timed only the last."""
    return seconds * (run.training.steps - run.first_step) / max(1, steps)


async def _store_once(name: str, write: Callable[[], object]) -> None:
    try:
        await trio.to_thread.run_sync(write)
    except OSError as error:
        log.warning("cannot save %s: %s", name, error.strerror)


class FinalScore:
    """Scores each final model once.

    Args:
      final_model: returns a name of the final model, or None while there is none.
      store: repeats a write that fails; see `CheckpointStore.store`.
    """

    def __init__(
        self,
        run: RunSpec,
        folder: Path,
        final_model: Callable[[], str | None],
        store: Store = _store_once,
    ) -> None:
        self.wanted = run.has_conversations
        """Cleared on a node that cannot ask."""
        self._run = run
        self._folder = folder
        self._final_model = final_model
        self._store = store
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
        """Score every final model until cancelled. Never raises: a run finishes without its score."""
        await self.once(measure)
        while self.wanted:
            await trio.sleep(_POLL_S)
            await self._score(measure)

    async def once(self, measure: Callable[[], Awaitable[Answers | None]]) -> None:
        """Score the present final model, unless its score is stored. Never raises."""
        if self.wanted:
            self._latest = await trio.to_thread.run_sync(read_scored, self._folder, self._run)
            await self._score(measure)

    async def _score(self, measure: Callable[[], Awaitable[Answers | None]]) -> None:
        if not self.pending or (model := self._final_model()) is None:
            return
        answers = None
        try:
            answers = await measure()
        except Exception as error:  # noqa: BLE001 - such as a lack of memory, or a stage that left
            log.warning("the final model's answers are not scored: %s", error)
        result = Scored(str(self._run.phase_id), model, answers)
        if answers is not None:
            log.info("answers: %s", answers_text(answers))
        await self._store("the score of the answers", partial(write_scored, self._folder, result))
        self._latest = result
