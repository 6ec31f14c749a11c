"""Decide whether a run trains adapters even if all weights would fit, and what they cover."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.node.commands.create.findings import Dataset
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import LORA_TOKENS_MAX
from murmura.swarm.inputs.models.footprint import EMBEDDINGS, HEADS, layer_adapter_parameters, whole

_TOKENS_PER_PARAMETER: Final = 2
"""A parameter stores about two bits, and a token brings about one. Within that capacity, adapters
learn as well as all weights (Schulman et al., "LoRA Without Regret", 2025)."""
_SHARE_MAX: Final = 0.1
"""The share of a model's size above which adapters save little."""
_ROW_SPEED: Final = 8
"""An untrained row must move by a good part of a trained row's length, even in a run of 50 steps."""
_WIDTH_PER_SPEED: Final = 64
"""A narrow model has a higher learning rate, at which its rows would overshoot."""


def reason_for_all_weights(adapted: HuggingFaceSpec, data: Dataset) -> str:
    """Say why all weights are better than this model's adapters; empty if they are not."""
    parameters = layer_adapter_parameters(adapted, whole(adapted))
    if data.teach == "facts":  # docs/results.md has the comparison
        return "adapters recognize fewer reworded questions"
    if parameters > _SHARE_MAX * adapted.parameters:
        return "adapters would save little on so small a model"
    if data.tokens > _TOKENS_PER_PARAMETER * parameters:
        return "adapters are too small for so much data"
    return ""


def covering(model: HuggingFaceSpec, data: Dataset) -> HuggingFaceSpec:
    """Extend a model's adapters, if it has any, to the rows of the data's untrained tokens."""
    if (lora := model.lora) is None or not data.untrained_tokens:
        return model
    present = {target.rpartition(".")[2] for target in lora.targets}
    added = (target for target in data.token_targets if target.rpartition(".")[2] not in present)
    tokens = tuple(sorted({*lora.token_ids, *data.untrained_tokens}))
    trains_all_rows = not lora.token_ids and not present.isdisjoint(EMBEDDINGS | HEADS)
    lora = replace(lora, targets=(*lora.targets, *added), token_ids=())
    if not (trains_all_rows or len(tokens) > LORA_TOKENS_MAX):
        speed = min(_ROW_SPEED, model.width / _WIDTH_PER_SPEED)
        deviation = float(f"{speed * data.row_deviation:.1g}")
        lora = replace(lora, token_ids=tokens, token_deviation=deviation)
    return replace(model, lora=lora)
