"""Choose the next token. Filters are those of `transformers`, imported only if a request uses one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from murmura.swarm.inputs.inference.model import Processor, RequestError
from murmura.swarm.runtime.extras import needs_extra

TEMPERATURE: Final = 0.8
_GREEDY_BELOW: Final = 1e-6
"""Dividing by a smaller temperature could overflow."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampling:
    """Named as in the APIs of OpenAI and `transformers`. By default nothing is filtered."""

    temperature: float = TEMPERATURE
    top_p: float = 1.0
    top_k: int = 0
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    logit_bias: Mapping[int, float] = field(default_factory=dict)
    seed: int | None = None

    @classmethod
    def of(cls, defaults: Mapping[str, Any], **options: Any) -> Sampling:
        """Combine a model's settings with the options that are not None."""
        given = {name: value for name, value in options.items() if value is not None}
        return cls(**{**defaults, **given})


class Sampler:
    """Samples one completion. Raises RequestError."""

    def __init__(
        self, sampling: Sampling, prompt_length: int, defaults: Sequence[Processor] = ()
    ) -> None:
        self._temperature = sampling.temperature
        self._generator = seeded(sampling.seed)
        with needs_extra("huggingface", "sampling with these settings", RequestError):
            chosen = list(_penalties(sampling, prompt_length))
            self._filters = list(_filters(sampling))
        replaced = set(map(type, chosen))
        self._penalties = [*(each for each in defaults if type(each) not in replaced), *chosen]

    def __call__(self, tokens: Sequence[int], logits: Tensor) -> int:
        ids = torch.tensor([tokens if self._penalties else ()], dtype=torch.long)
        scores = logits.float().cpu().nan_to_num()[None]
        for penalty in self._penalties:
            scores = penalty(ids, scores)
        if self._temperature < _GREEDY_BELOW:
            return int(scores.argmax())
        scores = scores.nan_to_num().double() / self._temperature
        for keep in self._filters:
            scores = keep(ids, scores)
        return drawn(scores[0], 1.0, self._generator)


def seeded(seed: int | None) -> torch.Generator:
    """Return a generator with this seed, or with a random one."""
    generator = torch.Generator()
    if seed is None:
        generator.seed()
    else:
        generator.manual_seed(seed)
    return generator


def drawn(logits: Tensor, temperature: float, generator: torch.Generator) -> int:
    """Sample a token from logits (vocabulary,)."""
    if temperature < _GREEDY_BELOW:
        return int(logits.argmax())
    # A diverged model must not crash the node that samples from it for `status`.
    probabilities = torch.softmax(logits.cpu().nan_to_num().double() / temperature, dim=0)
    return int(torch.multinomial(probabilities, 1, generator=generator))


def _penalties(sampling: Sampling, prompt_length: int) -> Iterator[Processor]:
    if sampling.repetition_penalty != 1:
        from transformers import RepetitionPenaltyLogitsProcessor

        yield RepetitionPenaltyLogitsProcessor(float(sampling.repetition_penalty))
    if sampling.frequency_penalty or sampling.presence_penalty or sampling.logit_bias:
        yield partial(_additive_penalties, sampling, prompt_length)


def _additive_penalties(sampling: Sampling, start: int, ids: Tensor, scores: Tensor) -> Tensor:
    """Apply OpenAI's formula, for which `transformers` has no processor."""
    counts = torch.bincount(ids[0, start:], minlength=scores.size(1))
    scores = scores - counts * sampling.frequency_penalty - (counts > 0) * sampling.presence_penalty
    scores[0, list(sampling.logit_bias)] += scores.new_tensor(list(sampling.logit_bias.values()))
    return scores


def _filters(sampling: Sampling) -> Iterator[Processor]:
    if sampling.top_k <= 0 and sampling.top_p >= 1 and not sampling.min_p:
        return
    from transformers import MinPLogitsWarper, TopKLogitsWarper, TopPLogitsWarper

    if sampling.top_k > 0:
        yield TopKLogitsWarper(sampling.top_k)
    if sampling.top_p < 1:
        yield TopPLogitsWarper(sampling.top_p)
    if sampling.min_p:
        yield MinPLogitsWarper(sampling.min_p)
