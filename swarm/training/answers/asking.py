"""Generate greedy answers. All calls block."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import torch

from murmura.swarm.inputs.huggingface.language_model import piece_tokens
from murmura.swarm.inputs.inference.completion import Completion
from murmura.swarm.inputs.inference.model import LanguageModel
from murmura.swarm.inputs.inference.replies import with_markers
from murmura.swarm.inputs.inference.sampling import Sampling
from murmura.swarm.inputs.model_files.extra import quietly
from murmura.swarm.runtime.hosting.device import device_of, precision
from murmura.swarm.training.answers.questions import Question, reply_text

if TYPE_CHECKING:
    from murmura.swarm.inputs.huggingface.text_model import TokenTextModel

Replies: TypeAlias = Sequence[str | None]
"""None stands for an answer that a deadline has cut off."""

BATCH_ROWS: Final = 16
_ROW_TOKENS: Final = 512
"""A batch has fewer rows if they are longer than this, which bounds its key-value cache."""
_TIMED_TOKENS: Final = 4


class Pace:
    """Tells early that answers of the expected length will miss a deadline, which saves the wait."""

    def __init__(self, expected_tokens: int, deadline_s: float) -> None:
        self.is_late = False
        self._expected_tokens = expected_tokens
        self._deadline_s = deadline_s
        self._tokens = 0
        self._latest_s = -math.inf
        self._token_s = math.inf
        """The shortest so far, which neither a prompt nor a stall distorts."""

    def advance(self) -> bool:
        """Note one generated token, and return `is_late`."""
        now_s = time.monotonic()
        self._tokens += 1
        self._token_s = min(self._token_s, now_s - self._latest_s)
        self._latest_s = end_s = now_s
        if _TIMED_TOKENS <= self._tokens < self._expected_tokens:
            end_s += (self._expected_tokens - self._tokens) * self._token_s
        self.is_late |= end_s > self._deadline_s
        return self.is_late


def batches_of(questions: Sequence[Question], rows: int = BATCH_ROWS) -> Iterator[list[Question]]:
    """Group questions of similar length."""
    batch: list[Question] = []
    for question in sorted(questions, key=_length):
        if len(batch) >= rows or (
            batch and (len(batch) + 1) * _length(question) > rows * _ROW_TOKENS
        ):
            yield batch
            batch = []
        batch.append(question)
    if batch:
        yield batch


def ask_together(
    model: TokenTextModel, questions: Sequence[Question], deadline_s: float = math.inf
) -> list[str] | None:
    """Answer one batch. Return None if that cannot end by a deadline in `time.monotonic`."""
    return complete(reply_together(model, questions, deadline_s))


def complete(replies: Replies | None) -> list[str] | None:
    """Return the answers if all have ended."""
    if replies is None or None in replies:
        return None
    return [reply for reply in replies if reply is not None]


def reply_together(
    model: TokenTextModel, questions: Sequence[Question], deadline_s: float
) -> Replies:
    """Answer one batch until a deadline. Stop early if even the shortest answer would miss it."""
    from transformers import GenerationConfig, LogitsProcessorList, StoppingCriteriaList

    network: Any = model.module.network
    language_model = model.language_model()
    stops = language_model.stops
    device = device_of(network)
    width = max(len(question.prompt) for question in questions)
    limits = [_room(question, model.context) for question in questions]
    if width + max(limits) > model.context and len(questions) > 1:  # padding takes positions too
        return _reply_in_halves(model, questions, deadline_s)
    # Repetition penalties see the padding, so it repeats a token that the prompt has anyway.
    rows = [[*[q.prompt[0]] * (width - len(q.prompt)), *q.prompt] for q in questions]
    mask = [[0] * (width - len(q.prompt)) + [1] * len(q.prompt) for q in questions]
    piece = piece_tokens(network.config) or width
    config = GenerationConfig(
        do_sample=False,
        use_cache=True,
        prefill_chunk_size=piece if width > piece else None,
        max_new_tokens=max(limits),
        eos_token_id=sorted(stops) or None,
        pad_token_id=min(stops, default=0),
    )
    pace = Pace(_fewest_tokens(questions), deadline_s)
    with torch.no_grad(), precision(device), quietly():
        output = network.generate(
            torch.tensor(rows, device=device),
            attention_mask=torch.tensor(mask, device=device),
            generation_config=config,
            logits_processor=LogitsProcessorList(model.processors),
            stopping_criteria=StoppingCriteriaList([lambda *_, **__: pace.advance()]),
        )
    codec = with_markers(language_model.codec)
    return [
        reply_text(codec, itertools.takewhile(lambda t: t not in stops, row[:limit]))
        if not pace.is_late or len(row) >= limit or any(token in stops for token in row)
        else None
        for row, limit in zip(output[:, width:].tolist(), limits, strict=True)
    ]


def _reply_in_halves(
    model: TokenTextModel, questions: Sequence[Question], deadline_s: float
) -> Replies:
    middle = len(questions) // 2
    first = reply_together(model, questions[:middle], deadline_s)
    if None in first:
        return [*first, *[None] * (len(questions) - middle)]
    return [*first, *reply_together(model, questions[middle:], deadline_s)]


def reply_concurrently(
    model: LanguageModel,
    questions: Sequence[Question],
    deadline_s: float,
    run_all: Callable[[Sequence[Callable[[], None]]], None],
) -> Replies:
    """Like `reply_together`, with a session for each question. `run_all` advances them by a token."""
    model = replace(model, codec=with_markers(model.codec))
    pace = Pace(_fewest_tokens(questions), deadline_s)

    def extend(completion: Completion) -> None:
        texts[completion] += next(completion)

    with ExitStack() as stack:
        texts = {stack.enter_context(closing(_greedy(model, q))): "" for q in questions}
        while not pace.is_late and (unfinished := [c for c in texts if not c.finish_reason]):
            run_all([partial(extend, completion) for completion in unfinished])
            pace.advance()
    return [text if completion.finish_reason else None for completion, text in texts.items()]


def ask_in_turn(
    model: LanguageModel, questions: Sequence[Question], deadline_s: float
) -> list[str] | None:
    """Like `ask_together`, for a model that takes one sequence at a time."""
    model = replace(model, codec=with_markers(model.codec))
    pace = Pace(sum(question.expected_tokens for question in questions), deadline_s)
    answers = []
    for question in questions:
        text = ""
        with closing(_greedy(model, question)) as completion:
            for piece in completion:
                text += piece
                if pace.advance():
                    return None
        answers.append(text)
    return answers


def _greedy(model: LanguageModel, question: Question) -> Completion:
    limit = _room(question, model.context)
    return Completion(model, question.prompt, Sampling(temperature=0), max_tokens=limit)


def _fewest_tokens(questions: Sequence[Question]) -> int:
    return min(question.expected_tokens for question in questions)


def _length(question: Question) -> int:
    return len(question.prompt) + question.tokens_max


def _room(question: Question, context: int) -> int:
    return max(1, min(question.tokens_max, context - len(question.prompt)))
