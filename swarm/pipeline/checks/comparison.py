"""How far the results of two correct machines may differ. Spot checks and audits share this rule."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from torch import Tensor

from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.transfer.boundary import coding_error

FAR: Final = 0.2
"""The tolerance, relative to a vector's norm. Machines that compute in bfloat16 are mostly within 0.1."""
FAR_TOKENS: Final = 0.02
"""The share of tokens that may be far off."""
REROUTED_TOKENS: Final = 0.125
"""The same for a mixture, where rounding sends some tokens to another expert in every layer."""
_SMALL_TOKEN: Final = 0.25
"""Relative to the mean norm. Smaller tokens, such as gradients near zero loss, get the tolerance of this size."""


@dataclass(frozen=True, slots=True)
class Tolerance:
    far: float
    far_tokens: float

    @classmethod
    def of(cls, run: RunSpec) -> Tolerance:
        is_mixture = run.model.mixture is not None
        return cls(
            math.hypot(FAR, coding_error(run)), REROUTED_TOKENS if is_mixture else FAR_TOKENS
        )


def deviation(one: Tensor, other: Tensor, far_tokens: float) -> float:
    """Return the relative difference of two results (..., C), overall or for all but the furthest tokens.

    Both are needed: the first token of a pretrained model can outweigh all others together.
    """
    norms = one.norm(dim=-1).maximum(other.norm(dim=-1)).flatten()
    errors = (one - other).norm(dim=-1).flatten()
    if not errors.any():
        return 0.0
    overall = errors.norm() / one.norm().maximum(other.norm())
    relative = errors / norms.clamp(min=_SMALL_TOKEN * norms.mean())
    typical = relative.kthvalue(len(relative) - int(far_tokens * len(relative))).values
    found = float(overall.maximum(typical))
    return found if math.isfinite(found + float(norms.norm())) else math.inf
