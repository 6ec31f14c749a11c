"""Asks the stages several questions at once, so that they can batch the tokens."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import outcome
import trio

from murmura.protocols.staged_inference.route import GenerationError
from murmura.swarm.inputs.inference.model import LanguageModel
from murmura.swarm.results.staged_inference.client import ANSWERS_MAX
from murmura.swarm.training.answers.asking import Replies, ask_in_turn, reply_concurrently
from murmura.swarm.training.answers.questions import Question

ROWS: Final = ANSWERS_MAX // 2
"""Leaves sessions for `murmura chat`."""


def ask_stages(
    model: LanguageModel, questions: Sequence[Question], deadline_s: float
) -> Replies | None:
    """Answer up to `ROWS` questions, in one of trio's worker threads. Raises GenerationError."""
    try:
        return reply_concurrently(
            model, questions, deadline_s, lambda calls: trio.from_thread.run(_in_threads, calls)
        )
    except GenerationError as error:
        if not error.busy:
            raise
    return ask_in_turn(model, questions, deadline_s)  # all members share the stages' quotas


async def _in_threads(calls: Sequence[Callable[[], None]]) -> None:
    """Wait for all calls, and then raise the first error."""
    results: list[outcome.Outcome[None]] = []
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(
                trio.to_thread.run_sync, lambda call: results.append(outcome.capture(call)), call
            )
    for result in results:
        result.unwrap()
