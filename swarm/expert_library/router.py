"""Choose the expert for a prompt (DiPaCo, arXiv:2403.10616; FedIns, arXiv:2308.06051).

- A text goes to whichever predicts it best: the base model, or an expert with a near key.
- Tuning on conversations does not learn their questions, so a question goes to the nearest key,
  or to the base model if none is near.

No key can claim every prompt. A key is only a direction, and how far it reaches is decided here,
from everyday prompts. Nothing is fitted to the set of experts either, so removing one leaves
exactly the router that never had it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

import torch.nn.functional as F
from torch import Tensor

from murmura.swarm.expert_library.expert import BASE, Expert

_CANDIDATES: Final = 7
"""Each costs one forward pass over the start of the prompt, whose key alone is often misleading."""
_SIMILARITY_MIN: Final = 0.3
"""Most taught questions score above 0.5, reworded ones about 0.4, and unrelated ones about 0.1."""
_PROBES_CLAIMED_MAX: Final = 2
_DEVIATION_MIN: Final = 1e-6


class Router:
    """Compares features (width,) by their cosine, after standardizing them.

    Args:
      probes: the features of everyday prompts, (probes, width).
    """

    def __init__(self, probes: Tensor) -> None:
        self._centre = probes.mean(0)
        self._deviation = probes.std(0).clamp(min=_DEVIATION_MIN)
        self._probes = self._direction(probes)

    def for_question(self, features: Tensor, experts: Sequence[Expert]) -> Expert:
        fitting = (e for e, near in self._ranked(features, experts) if near > self._threshold(e))
        return next(fitting, BASE)

    def for_text(
        self, features: Tensor, experts: Sequence[Expert], loss: Callable[[Expert], float]
    ) -> Expert:
        """`loss` returns a candidate's loss on the text."""
        best = BASE
        lowest = loss(BASE) if experts else math.inf
        for expert, _ in self._ranked(features, experts)[:_CANDIDATES]:
            if (found := loss(expert)) < lowest:  # false for NaN
                best = expert
                lowest = found
        return best

    def _ranked(self, features: Tensor, experts: Sequence[Expert]) -> list[tuple[Expert, float]]:
        prompt = self._direction(features)
        scored = [(expert, float(self._direction(expert.key.mean) @ prompt)) for expert in experts]
        return sorted(scored, key=lambda pair: -pair[1])

    def _threshold(self, expert: Expert) -> float:
        """A key that is near many everyday prompts must be nearer still to get a question."""
        similarities = self._probes @ self._direction(expert.key.mean)
        return max(_SIMILARITY_MIN, float(similarities.topk(_PROBES_CLAIMED_MAX + 1).values[-1]))

    def _direction(self, features: Tensor) -> Tensor:
        return F.normalize((features - self._centre) / self._deviation, dim=-1)
