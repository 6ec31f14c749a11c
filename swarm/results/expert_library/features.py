"""Describe prompts by the base model's hidden states."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any, Final, TypeVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.swarm.inputs.data.corpus.boilerplate import has_question, sentences_in
from murmura.swarm.inputs.huggingface.text_model import TokenTextModel
from murmura.swarm.results.expert_library.probes import PROBES, TRANSLATIONS
from murmura.swarm.results.expert_library.router import Router
from murmura.swarm.runtime.hosting.device import device_of

PROMPT_TOKENS: Final = 64
"""The router reads a prompt in windows of this length."""
_WINDOWS_MAX: Final = 8
_PARTS_MAX: Final = 16
"""Of more windows or parts, the first and the last are read."""
_BATCH: Final = 16
_DEPTH: Final = 1 / 6
"""Early layers separate subjects best. Later ones respond more to the form of a question."""
T = TypeVar("T")


def router_of(model: TokenTextModel) -> Router:
    """The model's adapters must be zero."""
    features = features_of(model, [tokens_of(model, text) for text in (*PROBES, *TRANSLATIONS)])
    return Router(features[: len(PROBES)], features[len(PROBES) :])


def parts_of(model: TokenTextModel, message: str) -> list[list[int]]:
    """Tokenize a message, and each paragraph or sentence that may be its question."""
    if not (whole := tokens_of(model, message)):
        return []
    paragraphs = message.strip().split("\n\n")
    parts = [part for each in paragraphs for part in (each, *sentences_in(each)) if part.strip()]
    parts = [*(filter(has_question, parts) if has_question(message) else parts), paragraphs[-1]]
    start = whole[:PROMPT_TOKENS]  # the keys of earlier releases describe only this
    return [whole, start, *(tokens_of(model, part) for part in _ends(parts, _PARTS_MAX))]


def tokens_of(model: TokenTextModel, text: str) -> list[int]:
    """Tokenize a message without its chat markup, which would make all messages look alike."""
    return list(model.tokenizer.encode(text.strip(), add_special_tokens=False).ids)


@torch.no_grad()
def features_of(model: TokenTextModel, prompts: Sequence[Sequence[int]]) -> Tensor:
    """Return the mean direction of each prompt's hidden states, (prompts, width), on the CPU.

    The model's adapters must be zero.
    """
    length = min(PROMPT_TOKENS, model.context - 1)
    windows = [
        [tuple(p[at : at + length]) for at in _ends(range(0, len(p) or 1, length), _WINDOWS_MAX)]
        for p in prompts
    ]
    distinct = sorted(dict.fromkeys(window for each in windows for window in each), key=len)
    sums: dict[tuple[int, ...], Tensor] = {}
    for start in range(0, len(distinct), _BATCH):
        batch = distinct[start : start + _BATCH]
        # The first position is an outlier in most models, so a token that is not read takes it.
        rows = [[model.end or 0, *each, *[0] * (len(batch[-1]) - len(each))] for each in batch]
        states = F.normalize(_early_states(model.module.network, rows).float(), dim=-1)
        sums |= {w: each[1 : 1 + len(w)].sum(0) for w, each in zip(batch, states, strict=True)}
    totals = torch.stack([torch.stack([sums[w] for w in each]).sum(0) for each in windows])
    return totals.cpu() / torch.tensor([[sum(map(len, each)) or 1] for each in windows])


class _ReachedError(Exception):
    """Ends a forward pass early."""


def _early_states(network: Any, rows: list[list[int]]) -> Tensor:
    """Return (rows, tokens, width). Later layers are skipped if the model has a list of them."""
    found: list[Tensor] = []

    def stop(module: nn.Module, arguments: tuple[Any, ...]) -> None:
        if arguments and arguments[0].shape[:-1] == tokens.shape:
            found.append(arguments[0])
            raise _ReachedError

    tokens = torch.tensor(rows, device=device_of(network))
    layers = getattr(network.base_model, "layers", ())
    with ExitStack() as stack, suppress(_ReachedError):
        if len(layers) > 1:
            stack.enter_context(layers[_depth(len(layers))].register_forward_pre_hook(stop))
        every = network.base_model(tokens, output_hidden_states=True, use_cache=False).hidden_states
        found.append(every[_depth(len(every) - 1)])
    return found[0]


def _depth(layers: int) -> int:
    return max(1, round(_DEPTH * layers))


def _ends(items: Sequence[T], count: int) -> Sequence[T]:
    return items if len(items) <= count else [*items[: count // 2], *items[-count // 2 :]]
