"""Describe prompts by the base model's hidden states, and choose the prompts of a key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.swarm.answers.questions import questions_in, shuffled
from murmura.swarm.data.corpus.split import Corpus
from murmura.swarm.hosting.device import device_of
from murmura.swarm.huggingface.text_model import TokenTextModel

PROMPT_TOKENS: Final = 64
"""The router reads this much of a prompt's start."""
_KEY_PROMPTS: Final = 128
_BATCH: Final = 16
_DEPTH: Final = 1 / 6
"""Early layers separate subjects best. Later ones respond more to the form of a question."""


def tokens_of(model: TokenTextModel, text: str) -> list[int]:
    """Tokenize a message without its chat markup, which would make all messages look alike."""
    return list(model.tokenizer.encode(text.strip(), add_special_tokens=False).ids)


@torch.no_grad()
def features_of(model: TokenTextModel, prompts: Sequence[Sequence[int]]) -> Tensor:
    """Return the mean direction of each prompt's hidden states, (prompts, width), on the CPU.

    The model's adapters must be zero, and each prompt must have a token.
    """
    network: Any = model.module.network
    length = min(PROMPT_TOKENS, model.context - 1)
    # The first position is an outlier in most models, so a token that is not read takes it.
    rows = [[model.end or 0, *prompt[:length]] for prompt in prompts]
    features = []
    for start in range(0, len(rows), _BATCH):
        batch = rows[start : start + _BATCH]
        width = max(map(len, batch))
        padded = [row + [0] * (width - len(row)) for row in batch]
        tokens = torch.tensor(padded, device=device_of(network))
        layers = network.base_model(
            tokens, output_hidden_states=True, use_cache=False
        ).hidden_states
        states = F.normalize(layers[max(1, round(_DEPTH * (len(layers) - 1)))].float(), dim=-1)
        features += [each[1 : len(row)].mean(0) for each, row in zip(states, batch, strict=True)]
    return torch.stack(features).cpu()


def key_prompts(model: TokenTextModel, corpus: Corpus) -> list[list[int]]:
    """Sample training data: the questions of conversations, and windows of documents."""
    sample = shuffled(corpus.training)[:_KEY_PROMPTS]
    prompts = []
    if (chat := model.chat) is not None:
        questions = questions_in(corpus, sample[~sample["is_text"]], model.tokenizer, chat)
        prompts = [tokens_of(model, q.text) for q in questions]
    for passage in sample[sample["is_text"]]:
        tokens = [token for token in corpus.read(passage) if token >= 0]
        starts = range(0, len(tokens), PROMPT_TOKENS)[: _KEY_PROMPTS // len(sample)]
        prompts += [tokens[start : start + PROMPT_TOKENS] for start in starts]
    return [prompt for prompt in prompts if prompt]
