"""What a GPU's passes cost besides arithmetic. `benchmarks.gpu_cost` compares this with traces."""

from __future__ import annotations

from typing import Final

from murmura.node.stored.forecast.cards import Card
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import Transformer
from murmura.swarm.inputs.models import footprint

_LAYER_LAUNCHES_S: Final = 0.003
"""The host's time to queue both passes of a layer. A layer with experts takes twice as long."""
_BANDWIDTH_SHARE: Final = 0.8
_TRAINED_BYTES: Final = 40
"""Moved for each trained parameter: it is rounded and read, and its gradient is added up."""
_SCALED_ROWS_COST: Final = 1.2


def microbatch_seconds(card: Card, model: Transformer) -> float:
    """Return the time that the whole model's passes take at any length."""
    launches_s = model.layers * _LAYER_LAUNCHES_S * (2 if model.mixture else 1)
    moved = _TRAINED_BYTES * footprint.trained_parameters(model, footprint.whole(model))
    if model.lora:
        moved += int(2 * model.parameters * _frozen_bytes(card, model))
    return max(launches_s, moved / (_BANDWIDTH_SHARE * 1e9 * card.gb_s))


def stage_slowdown(card: Card, run: RunSpec) -> float:
    """Without bfloat16, a stage keeps its activations in float32 and scales them for each product."""
    if card.products == "float32":
        return 1.0
    return _SCALED_ROWS_COST if card.products == "float16" or run.objective.has_reference else 1.0


def float32_slowdown(card: Card, run: RunSpec) -> float:
    """16-bit experts exclude float16, so a card without bfloat16 trains their run in float32."""
    if run.has_lean_experts and card.float32_tflops:
        return card.tflops / card.float32_tflops
    return 1.0


def _frozen_bytes(card: Card, model: Transformer) -> float:
    """Return what one pass moves for each frozen weight."""
    stored = footprint.layer_bits(model) / 8
    multiplied = 4 if card.products == "float32" else 2
    gathered = 2 * stored if model.mixture else 0
    widened = 0 if stored == multiplied else stored + multiplied
    return gathered + widened + multiplied
