"""Generate the samples and the final score that `murmura status` shows, through the stages."""

from __future__ import annotations

import logging
import math
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

import trio
from torch import Tensor

from murmura.protocols.learning.answers import Answers
from murmura.protocols.learning.validation import Validation
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import shown
from murmura.protocols.staged_inference.route import GenerationError
from murmura.protocols.status.mode import SampleRow
from murmura.swarm.inputs.data.corpus.split import as_corpus
from murmura.swarm.inputs.data.sequences import RunText
from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.inference.completion import continue_text
from murmura.swarm.inputs.inference.model import LanguageModel
from murmura.swarm.inputs.inference.sampling import Sampling
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.results.staged_inference.asking import ROWS, ask_stages
from murmura.swarm.results.staged_inference.client import GenerationClient
from murmura.swarm.runtime.planning.watching import SAMPLE_SHARE
from murmura.swarm.training.answers import general
from murmura.swarm.training.answers.subject import Reading, Subject
from murmura.swarm.training.learner.preview import chat_format_of, prompt_of
from murmura.swarm.training.learner.sample import write_sample
from murmura.swarm.training.objectives.exam import Exam, if_possible

log = logging.getLogger(__name__)

_SECONDS_MAX: Final = 30.0
"""Longer than in other modes, because each token waits for training calls."""
_POLL_S: Final = 0.25
_RETRIES_S: Final = (2.0, 10.0, 60.0)
_SCORE_RETRIES_S: Final = (2.0, 10.0)
"""Fewer, because the run finishes only after them."""

Result = TypeVar("Result")


class Samples:
    """Samples after validations, if it is time to, and at the end.

    They follow training instead of holding one step, which would make each stage copy its parameters.

    Args:
      is_scoring: whether the final score is due. A sample would take part of its limited time.
    """

    def __init__(self, is_scoring: Callable[[], bool] = lambda: False) -> None:
        self._is_scoring = is_scoring
        self.latest: SampleRow | None = None
        self.latest_taught: SampleRow | None = None
        self._due = trio.Event()
        self._next_s = 0.0

    def request(self, *, last: bool) -> None:
        if last or trio.current_time() >= self._next_s:
            self._due.set()

    async def run(self, run: RunSpec, text: RunText, client: GenerationClient) -> None:
        """Never raises: training does not depend on samples."""
        try:
            await self._due.wait()
            writer = await trio.to_thread.run_sync(
                _StageWriter, run, text, client, abandon_on_cancel=True
            )
            while not await self._sample(writer, client):
                await self._due.wait()
        except Exception:
            log.exception("no samples")

    async def _sample(self, writer: _StageWriter, client: GenerationClient) -> bool:
        """Return whether the final model has given its sample."""
        while self._is_scoring():  # noqa: ASYNC110 - polls
            await trio.sleep(_POLL_S)
        for retry_s in _RETRIES_S:
            began_s = trio.current_time()
            self._due = trio.Event()
            self._next_s = began_s + _SECONDS_MAX / SAMPLE_SHARE
            try:
                swarm = client.swarm()
                writer.pinned = swarm.step == swarm.last_step
                write = partial(
                    write_sample, writer, seconds_max=_SECONDS_MAX / len(writer.prompts)
                )
                sample, *taught = [await trio.to_thread.run_sync(write, p) for p in writer.prompts]
            except GenerationError as error:
                log.debug("no sample: %s", error)
                await trio.sleep(retry_s)
                continue
            # All members sample, but a token occupies only one of them at a time.
            self._next_s = began_s + (trio.current_time() - began_s) / SAMPLE_SHARE
            self.latest = sample.status(swarm.step)
            self.latest_taught = taught[0].status(swarm.step) if taught else None
            log.info("sample: step=%d text=%s", swarm.step, shown(sample.text))
            return writer.pinned
        return False


async def score_answers(
    run: RunSpec,
    text: RunText,
    client: GenerationClient,
    training_s: float,
    rival: Validation | None = None,
) -> Answers | None:
    """Score the final model of a run on conversations. Raises GenerationError.

    Args:
      rival: a checkpoint with a lower validation loss, which the stages have retained.
    """
    session = partial(_ThreadSession, client, pinned=True)
    describe = model_kind(run.model).language_model
    model = await trio.to_thread.run_sync(describe, session, run.data.chat)
    assert isinstance(model.codec, TokenCodec)
    final = _subject(model, session)
    has_base = await trio.to_thread.run_sync(general.has_base, run)
    exam = Exam(
        run=run,
        corpus=as_corpus(text),
        tokenizer=model.codec.tokenizer,
        context=model.context,
        untuned=_subject(model, partial(session, untuned=True)) if has_base else None,
        training_s=training_s,
    )
    answers = await trio.to_thread.run_sync(exam.score, final, run.training.steps)
    if answers is None or rival is None:
        return answers
    compare = partial(
        exam.rival, _subject(model, partial(session, at=rival.step)), rival.step, final
    )
    earlier = await trio.to_thread.run_sync(if_possible, "the best checkpoint", compare)
    return replace(answers, earlier=earlier)


def _subject(model: LanguageModel, open_session: Callable[[], _ThreadSession]) -> Subject:
    model = replace(model, open_session=open_session)

    def read(row: list[int]) -> Reading:
        with closing(open_session()) as session:
            losses = session.losses([max(token, ~token) for token in row])
        return reading_of(
            [n for n, token in zip(losses, row[1:], strict=True) if token >= 0], model
        )

    return Subject(
        lambda rows: [retried(partial(read, row)) for row in rows],
        lambda questions, deadline_s: retried(partial(ask_stages, model, questions, deadline_s)),
        batch_rows=ROWS,
    )


def reading_of(losses: Sequence[float], model: LanguageModel) -> Reading:
    """Stages return only losses. The likeliest token is above the mean, and any above a half is it."""
    worst = max(losses, default=0.0)
    is_open = model.processors or math.log(2) <= worst <= math.log(model.vocabulary)
    return Reading(sum(losses), None if is_open else worst < math.log(2))


def retried(score: Callable[[], Result]) -> Result:
    """In a worker thread. A stage that is busy or changes hands must not cost a run its score."""
    for pause_s in _SCORE_RETRIES_S:
        with suppress(GenerationError):
            return score()
        trio.from_thread.run(trio.sleep, pause_s)
    return score()


class _StageWriter:
    """A `Writer` for a worker thread."""

    def __init__(self, run: RunSpec, text: RunText, client: GenerationClient) -> None:
        self.pinned = False
        self._client = client
        self._model = model_kind(run.model).language_model(self._open, chat_format_of(run, text))
        self.tokenizer = getattr(self._model.codec, "tokenizer", None)
        parts = (text, text.taught_part())
        self.prompts = [prompt_of(run, part, self.tokenizer) for part in parts if part is not None]

    def written(self, prompt: str, *, length: int, seed: int | None = None) -> Iterator[str]:
        return continue_text(self._model, prompt, Sampling(seed=seed), length=length)

    def _open(self) -> _ThreadSession:
        return _ThreadSession(self._client, pinned=self.pinned)


class _ThreadSession:
    def __init__(
        self,
        client: GenerationClient,
        *,
        pinned: bool,
        untuned: bool = False,
        at: int | None = None,
    ) -> None:
        self._at = at
        self.step: int | None = None
        self._client = client
        self._number = trio.from_thread.run_sync(
            partial(client.open, pinned=pinned, untuned=untuned, step=at)
        )

    def feed(self, tokens: Sequence[int]) -> Tensor:
        prediction = trio.from_thread.run(self._client.feed, self._number, tokens)
        self._note_step(prediction.step)
        return prediction.dense(self._client.shapes.vocabulary)

    def losses(self, tokens: Sequence[int]) -> Sequence[float]:
        """Return the cross entropy of each token but the first."""
        losses = trio.from_thread.run(self._client.score, self._number, tokens)
        self._note_step(losses.step)
        return array("f", losses.nats)

    def _note_step(self, step: int) -> None:
        if self._at not in (None, step):
            raise GenerationError(f"a stage lacks the weights of step {self._at}")
        self.step = step

    def close(self) -> None:
        trio.from_thread.run_sync(self._client.close, self._number)
