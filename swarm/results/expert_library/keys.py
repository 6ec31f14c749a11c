"""Compute an expert's key from its training data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.inputs.data.corpus.boilerplate import without_boilerplate
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.text_model import TokenTextModel
from murmura.swarm.results.expert_library.expert import Key
from murmura.swarm.results.expert_library.features import (
    PROMPT_TOKENS,
    features_of,
    router_of,
    tokens_of,
)
from murmura.swarm.results.expert_library.router import Router
from murmura.swarm.training.answers.questions import questions_in, shuffled

_KEY_PROMPTS: Final = 128
_ROUNDS: Final = 20
_GROWTH: Final = 1.2
_REACHED_MIN: Final = 0.75
"""If a key reaches fewer of the bare questions, only their instruction unites them."""


def key_of(model: TokenTextModel, corpus: Corpus, *, teaches_facts: bool) -> Key:
    """Summarize a sample of questions and of windows of documents. Raises DataError.

    The model's adapters must be zero.
    """
    sample = shuffled(corpus.training)[:_KEY_PROMPTS]
    keys = []
    if model.chat is not None:
        found = questions_in(corpus, sample[~sample["is_text"]], model.tokenizer, model.chat)
        if questions := [question.text for question in found if question.text]:
            keys.append(questions_key(model, router_of(model), questions, are_facts=teaches_facts))
    windows = []
    for passage in sample[sample["is_text"]]:
        tokens = [token for token in corpus.read(passage) if token >= 0]
        starts = range(0, len(tokens), PROMPT_TOKENS)[: _KEY_PROMPTS // len(sample)]
        windows += [tokens[start : start + PROMPT_TOKENS] for start in starts]
    if windows:
        keys.append(Key.of(features_of(model, windows)))
    if not keys:
        raise DataError("the data has no questions or text by which to find its expert")
    return sum(keys[1:], keys[0])


def questions_key(
    model: TokenTextModel, router: Router, questions: Sequence[str], *, are_facts: bool
) -> Key:
    """Facts are found by their bare questions. A skill's instruction is part of its subject."""

    def fitted(texts: Sequence[str]) -> tuple[Key, float]:
        return _fitted(router, features_of(model, [tokens_of(model, text) for text in texts]))

    if are_facts and (bare := without_boilerplate(questions)) != list(questions):
        key, reached = fitted(bare)
        if reached >= _REACHED_MIN:
            return key
    return fitted(questions)[0]


def _fitted(router: Router, features: Tensor) -> tuple[Key, float]:
    """Give more weight to the questions that the mean misses. Also return the share reached."""
    weights = torch.ones(len(features))
    tried = []
    for _ in range(_ROUNDS):
        key = Key(weights @ features / weights.sum(), len(features))
        reached = router.reaches(key, features)
        tried.append((key, float(reached.float().mean())))
        weights[~reached] *= _GROWTH
    return max(tried, key=lambda pair: pair[1])
