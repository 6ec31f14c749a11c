"""What a stage will take, without torch: its parameters, and the memory of all that is as large as they are."""

from __future__ import annotations

from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import AdamWSpec, ByteTransformerSpec, HuggingFaceSpec, RunSpec
from murmura.swarm.mode_info import Forecast
from murmura.swarm.models.cut import Cut, cut_for

_VOCABULARY: Final = 256
_VECTORS: Final = 3
"""The sum of gradients, the gradient in progress, and the reduced one. Parameters and what the optimizer keeps of each are there
twice: others fetch a copy, and checkpoints are written from it."""


def forecast(run: RunSpec) -> tuple[Forecast, ...]:
    """Return what each stage takes; () for a model that only its own code can count."""
    pipeline = pipeline_of(run)
    model = pipeline.model
    if not isinstance(model, ByteTransformerSpec | HuggingFaceSpec):
        return ()
    vectors = _VECTORS + 2 * (3 if isinstance(pipeline.optimizer, AdamWSpec) else 2)
    found = []
    for stage in range(pipeline.stages):
        cut = cut_for(model, stages=pipeline.stages, stage=stage)
        count = parameters_of(model, cut)
        share = model.trained_share if isinstance(model, HuggingFaceSpec) else 1.0
        frozen = count if share < 1.0 else 0
        memory = int(vectors * share * count + frozen) * DTYPE_BYTES[model.dtype]
        found.append(Forecast(f"stage {stage}", count, memory, stage))
    return tuple(found)


def parameters_of(model: ByteTransformerSpec | HuggingFaceSpec, cut: Cut) -> int:
    """Count one stage's: 12 matrices of width x width per layer of our own kind, and the two ends."""
    if isinstance(model, HuggingFaceSpec):
        ends = (cut.is_first + cut.is_last) * model.end_parameters
        return model.layer_parameters * len(cut.layers) + ends
    ends = (cut.is_first + cut.is_last) * _VOCABULARY * model.width
    return 12 * model.width**2 * len(cut.layers) + ends
