"""Choose the expert for a prompt (DiPaCo, arXiv:2403.10616; FedIns, arXiv:2308.06051).

- A text goes to whichever predicts it best: the base model, or an expert with a near key.
- Tuning on conversations does not learn their questions, so a question goes to the nearest key,
  or to the base model if none is near. The features that only show its language are damped.

No key can claim every prompt. A key is only a direction, and how far it reaches is decided here,
from everyday prompts. Nothing is fitted to the set of experts either, so removing one leaves
exactly the router that never had it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.swarm.results.expert_library.expert import BASE, Expert, Key

_CANDIDATES: Final = 7
"""Each costs one forward pass over the start of the prompt, whose key alone is often misleading."""
_SIMILARITY_MIN: Final = 0.3
"""Most taught questions score above 0.5, reworded ones about 0.4, and unrelated ones about 0.1."""
_PROBES_CLAIMED_MAX: Final = 2
_DEVIATION_MIN: Final = 1e-6
_DAMPED_SHARE: Final = 5e-4
"""Directions are damped in which translations have more than this share of the probes' variance."""


class Router:
    """Compares features (width,) by their cosine, after standardizing them.

    Args:
      probes: the features of everyday prompts, (probes, width).
      translations: those of everyday prompts in other languages.
    """

    def __init__(self, probes: Tensor, translations: Tensor | None = None) -> None:
        self._centre = probes.mean(0)
        self._deviation = probes.std(0).clamp(min=_DEVIATION_MIN)
        foreign = self._standardized(self._centre[None] if translations is None else translations)
        _, strengths, self._languages = torch.linalg.svd(foreign.nan_to_num(), full_matrices=False)
        self._damping = 1 - (1 + strengths**2 / (_DAMPED_SHARE * foreign.numel())).rsqrt()
        self._probes = self._subject(probes)

    def for_question(self, features: Tensor, experts: Sequence[Expert]) -> Expert:
        """Given the features of several parts of a message, (parts, width), the nearest decides."""
        parts = self._subject(features)
        near = {e: float((parts @ self._subject(e.key.mean)).max()) for e in experts}
        fitting = (expert for expert in experts if near[expert] > self._threshold(expert.key))
        return max(fitting, key=near.__getitem__, default=BASE)

    def reaches(self, key: Key, features: Tensor) -> Tensor:
        """Tell for each question (questions, width) whether the key is near enough."""
        return self._subject(features) @ self._subject(key.mean) > self._threshold(key)

    def for_text(
        self, features: Tensor, experts: Sequence[Expert], loss: Callable[[Expert], float]
    ) -> Expert:
        """`loss` returns a candidate's loss on the text."""
        best = BASE
        lowest = loss(BASE) if experts else math.inf
        prompt = self._direction(features)
        ranked = sorted(experts, key=lambda e: -float(self._direction(e.key.mean) @ prompt))
        for expert in ranked[:_CANDIDATES]:
            if (found := loss(expert)) < lowest:  # false for NaN
                best = expert
                lowest = found
        return best

    def _threshold(self, key: Key) -> float:
        """A key that is near many everyday prompts must be nearer still to get a question."""
        similarities = self._probes @ self._subject(key.mean)
        return max(_SIMILARITY_MIN, float(similarities.topk(_PROBES_CLAIMED_MAX + 1).values[-1]))

    def _subject(self, features: Tensor) -> Tensor:
        features = self._standardized(features)
        language = (features @ self._languages.T * self._damping) @ self._languages
        return F.normalize(features - language, dim=-1)

    def _direction(self, features: Tensor) -> Tensor:
        return F.normalize(self._standardized(features), dim=-1)

    def _standardized(self, features: Tensor) -> Tensor:
        return (features - self._centre) / self._deviation
