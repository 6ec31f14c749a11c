"""Varies the form of taught questions. Does not import torch.

A model that rehearses must tell taught questions from generic ones. Left alone, it goes by their
form, and answers a reworded question as its base model would. So taught questions borrow words from
the generic ones, which leaves only their subject to go by. They never lose a word of their own.

The result depends only on the seed and the position, and is part of the definition of a run.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypeVar

from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.corpus.samplers import Examples, ExampleSampler
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.inputs.data.sequences import Batching, Row, RunText, Sampler
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.inputs.tokenizers.process import TokenizerProcess
from murmura.swarm.training.rehearsal.rows import conversations

T = TypeVar("T")

_OPENING_WORDS_MAX: Final = 4
_ROTATED_SHARE: Final = 0.5
_INSERTED_SHARE: Final = 0.1
_ENDINGS: Final = ("?", "?", "?", ".", "")


def varied_examples(run: RunSpec, text: RunText | None) -> VariedExamples | None:
    """Return None unless the run varies the questions of this text. Raises DataError."""
    rehearsal = run.training.rehearsal
    if rehearsal and rehearsal.varied and isinstance(text, Corpus) and run.data.chat:
        return VariedExamples(run, text, run.data.chat, rehearsal.varied)
    return None


class VariedExamples:
    """Examples in which a share of the training rows ask their question in another form."""

    def __init__(self, run: RunSpec, examples: Examples, chat: ChatFormat, share: float) -> None:
        model = run.model.require(HuggingFaceSpec)
        folder = Path(model.folder).expanduser()
        self.mean_length = examples.mean_length
        self._examples = examples
        self._chat = chat
        self._share = share
        self._vocabulary = model.vocabulary
        self._length_max = run.example_tokens_max
        if (positions := getattr(open_config(folder), "max_position_embeddings", None) or 0) > 0:
            self._length_max = min(self._length_max, positions - 1)  # a pipeline may pad by one
        self._openings = generic_openings()
        self._tokenizer = load_tokenizer(folder).backend_tokenizer
        self._encoder = TokenizerProcess(self._tokenizer)
        self._encoding = threading.Lock()

    def sampler(self, batching: Batching) -> Sampler:
        return ExampleSampler(self, batching)

    def validation_rows(self, count: int) -> Sequence[Row]:
        return self._examples.validation_rows(count)

    def training_rows(self, positions: Sequence[int], seed: int) -> Sequence[Row]:
        rows = list(self._examples.training_rows(positions, seed))
        for index, position in enumerate(positions):
            rng = random.Random(f"variation:{seed}:{position}")
            if rng.random() < self._share:
                rows[index] = self._varied(list(map(int, rows[index])), rng)
        return rows

    def _varied(self, row: list[int], rng: random.Random) -> list[int]:
        """Return the row itself if it has no question, or if more than its question would change."""
        tokens = [max(token, ~token) for token in row]
        asked = next((index for index, token in enumerate(row) if token >= 0), 0)
        prompt, text = (
            self._tokenizer.decode(part, skip_special_tokens=False)
            for part in (tokens[:asked], tokens)
        )
        # The answer's first token may begin with the separator's last space.
        start, end = _question_span(text[: len(prompt) + 1], self._chat)
        if start == end:
            return row
        question = vary(text[start:end], self._openings, rng)
        with self._encoding:
            same, varied = self._encoder.encode([text, text[:start] + question + text[end:]])
        answered = len(row) - asked
        is_intact = same.ids == tokens and varied.ids[-answered:] == tokens[asked:]
        fits = len(varied.ids) <= self._length_max and max(varied.ids) < self._vocabulary
        if not (is_intact and fits):
            return row
        return [*(~token for token in varied.ids[:-answered]), *row[asked:]]


def generic_openings() -> list[list[str]]:
    """Return the first words of the rehearsed prompts, never a whole prompt."""
    prompts = (prompt.split() for prompt in conversations())
    return [words[:-1][:_OPENING_WORDS_MAX] for words in prompts if len(words) > 1]


def vary(question: str, openings: Sequence[Sequence[str]], rng: random.Random) -> str:
    """Return a question with a generic opening. Its own words keep their cyclic order."""
    if not (words := question.rstrip("?.").split()):
        return question
    if words[0].istitle():
        words[0] = words[0].lower()
    if rng.random() < _ROTATED_SHARE:
        first = _pick(range(len(words)), rng)
        words = words[first:] + words[:first]
    opening = _pick(openings, rng)
    varied = list(opening[: 1 + _pick(range(_OPENING_WORDS_MAX), rng)])
    for word in words:
        varied.append(word)
        if rng.random() < _INSERTED_SHARE:
            varied.append(_pick(_pick(openings, rng), rng).lower())
    return " ".join(varied) + _pick(_ENDINGS, rng)


def _question_span(prompt: str, chat: ChatFormat) -> tuple[int, int]:
    """Locate the last line of the last question, which leaves out a preceding instruction."""
    closing = chat.separators.get("user-assistant")
    end = max(0, prompt.rfind(closing)) if closing else 0
    marks = [
        text for key, text in chat.separators.items() if key.endswith("-user") and text.strip()
    ]
    starts = [at + len(mark) for mark in (*marks, "\n") if (at := prompt.rfind(mark, 0, end)) >= 0]
    return max(starts, default=0), end


def _pick(items: Sequence[T], rng: random.Random) -> T:
    """Only `random()` is guaranteed to give the same numbers in every version of Python."""
    return items[int(rng.random() * len(items))]
