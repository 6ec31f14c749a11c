"""Scores a model: answers for conversations, and the loss for plain text. Loads torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import torch
import torch.nn.functional as F
from torch import nn

from murmura.node.commands.evaluation.models import AnyModel, Model
from murmura.node.commands.evaluation.rows import Rows
from murmura.swarm.inputs.data.corpus.split import Pair, Sequences
from murmura.swarm.inputs.huggingface.causal_lm import CausalLm
from murmura.swarm.inputs.huggingface.loss import token_losses
from murmura.swarm.inputs.models.footprint import Savings
from murmura.swarm.results.expert_library.library import Library
from murmura.swarm.runtime.hosting.device import device_of, precision
from murmura.swarm.training.answers.asking import ask_together, batches_of
from murmura.swarm.training.answers.pairs import lead_of
from murmura.swarm.training.answers.questions import (
    Question,
    conversations,
    questions_in,
    shuffled,
)

_IGNORED: Final = -100
_TEXT_BATCH_TOKENS: Final = 1024
"""Bounds the logits that are held at once."""
_SAVINGS: Final = Savings(chunked_loss=True, chunk_logits=1 << 24)


@dataclass(frozen=True, slots=True)
class Selection:
    """The part of one split that is evaluated, and the size of the whole."""

    questions: list[Question]
    conversations: int
    texts: list[list[int]]
    """Tokens, with `~t` for those that are not predicted."""
    passages: int
    pairs: Sequence[Pair] = ()
    """Preference pairs take the place of questions."""

    def __len__(self) -> int:
        return len(self.questions) + len(self.texts) + len(self.pairs)


@dataclass(frozen=True, slots=True)
class Results:
    """What one model gave for a selection."""

    answers: dict[int, str] = field(default_factory=dict)
    """By `Question.start`."""
    nats: float = 0.0
    tokens: int = 0
    experts: tuple[str, ...] = ()
    """The router's choice for each question or pair, and then for each passage."""
    leads: Sequence[float] = ()
    """Of each pair; see `lead_of`."""


def select(
    rows: Rows, split: Sequences, model: AnyModel, *, limit: int, tokens_max: int
) -> Selection:
    """Take at most `limit` conversations and passages. The same data always gives the same sample.

    Args:
      limit, tokens_max: 0 takes all rows, and lets each answer's length follow the expected one.
    """
    asked = conversations(split)
    if rows.corpus.has_pairs:
        pairs = [rows.corpus.read_pair(each) for each in shuffled(asked)[: limit or None]]
        return Selection([], len(asked), [], 0, pairs)
    passages = split[split["is_text"]]
    questions: list[Question] = []
    if model.chat is not None:
        sample = shuffled(asked)[: limit or None]
        questions = [
            replace(question, tokens_max=tokens_max or question.tokens_max)
            for question in questions_in(rows.corpus, sample, model.tokenizer, model.chat)
        ]
    texts = [rows.corpus.read(passage) for passage in shuffled(passages)[: limit or None]]
    return Selection(sorted(questions, key=lambda q: q.start), len(asked), texts, len(passages))


def measure(model: Model, chosen: Selection, batch: int, advance: Callable[[int], None]) -> Results:
    """Evaluate a selection, and call `advance` with the number of rows that are done."""
    answers: dict[int, str] = {}
    for questions in batches_of(chosen.questions, batch):
        assert model.tokenizer is not None
        texts = ask_together(model, questions)
        assert texts is not None
        answers.update(zip((question.start for question in questions), texts, strict=True))
        advance(len(questions))
    nats = 0.0
    tokens = 0
    for passages in _text_batches(chosen.texts, batch):
        windows = [window for passage in passages for window in windows_of(passage, model.context)]
        if windows:
            nats += _total_loss(model.module, windows)
            tokens += sum(token >= 0 for window in windows for token in window[1:])
        advance(len(passages))
    leads = []
    for pair in chosen.pairs:
        leads.append(_lead(model, pair))
        advance(1)
    return Results(answers, nats, tokens, leads=leads)


def measure_routed(
    library: Library, chosen: Selection, batch: int, advance: Callable[[int], None]
) -> Results:
    """Like `measure`, with the router's expert for each row.

    The router reads the start of a passage, which lowers its total loss by at most 2.1 nats: the
    logarithm of the number of candidates.
    """
    if chosen.pairs:
        return _measure_routed_pairs(library, chosen, advance)
    asked = [(library.choose_for_question(question), question) for question in chosen.questions]
    read = [(library.choose_for_passage(text), text) for text in chosen.texts]
    experts = [expert for expert, _ in (*asked, *read)]
    parts = []
    for expert in dict.fromkeys(experts):
        questions = [question for each, question in asked if each is expert]
        own = replace(chosen, questions=questions, texts=[t for each, t in read if each is expert])
        with library.using(expert):
            parts.append(measure(library.model, own, batch, advance))
    return Results(
        {start: answer for part in parts for start, answer in part.answers.items()},
        sum(part.nats for part in parts),
        sum(part.tokens for part in parts),
        tuple(expert.name for expert in experts),
    )


def _measure_routed_pairs(
    library: Library, chosen: Selection, advance: Callable[[int], None]
) -> Results:
    """One expert scores both answers, and the router sees neither."""
    experts = [library.choose_for_pair(pair) for pair in chosen.pairs]
    leads = []
    for expert, pair in zip(experts, chosen.pairs, strict=True):
        with library.using(expert):
            leads.append(_lead(library.model, pair))
        advance(1)
    return Results(experts=tuple(expert.name for expert in experts), leads=leads)


def _lead(model: Model, pair: Pair) -> float:
    return lead_of(pair, lambda row: _total_loss(model.module, [row]))


def _text_batches(texts: Sequence[list[int]], rows: int) -> Iterator[Sequence[list[int]]]:
    size = max(1, min(rows, _TEXT_BATCH_TOKENS // max(map(len, texts), default=1)))
    return (texts[start : start + size] for start in range(0, len(texts), size))


def windows_of(tokens: list[int], context: int) -> Iterator[list[int]]:
    """Each window starts with the last token of the previous one, so all but the first are predicted."""
    return (tokens[start : start + context + 1] for start in range(0, len(tokens) - 1, context))


@torch.no_grad()
def _total_loss(module: nn.Module, windows: Sequence[list[int]]) -> float:
    width = max(map(len, windows))
    padded = [[*window, *[~0] * (width - len(window))] for window in windows]
    stored = torch.tensor(padded, device=device_of(module))
    tokens = torch.maximum(stored, ~stored)[:, :-1]
    targets = stored.masked_fill(stored < 0, _IGNORED)[:, 1:]
    with precision(stored.device):
        if isinstance(module, CausalLm):  # a long passage's logits would take gigabytes
            predicts = targets != _IGNORED
            losses, _ = token_losses(
                module, predicts, targets[predicts], savings=_SAVINGS, input_ids=tokens
            )
            return float(losses.sum())
        logits = module(tokens)
    return float(F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten(), reduction="sum"))
