"""Decide whether a run trains adapters even if all weights would fit."""

from __future__ import annotations

from typing import Final

from murmura.node.commands.create.findings import Dataset
from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.models.footprint import trained_parameters, whole

_TOKENS_PER_PARAMETER: Final = 2
"""A parameter stores about two bits, and a token brings about one. Within that capacity, adapters
learn as well as all weights (Schulman et al., "LoRA Without Regret", 2025)."""
_SHARE_MAX: Final = 0.1
"""The share of a model's size above which adapters save little."""


def reason_for_all_weights(adapted: HuggingFaceSpec, data: Dataset) -> str:
    """Say why all weights are better than this model's adapters; empty if they are not."""
    parameters = trained_parameters(adapted, whole(adapted))
    if data.teach == "facts":  # docs/results.md has the comparison
        return "adapters recognize fewer reworded questions"
    if data.has_new_stop_token:
        return "the model must learn a new stop token"
    if parameters > _SHARE_MAX * adapted.parameters:
        return "adapters would save little on so small a model"
    if data.tokens > _TOKENS_PER_PARAMETER * parameters:
        return "adapters are too small for so much data"
    return ""
