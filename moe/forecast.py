"""Torch-free memory estimates for a moe run: a trainer's trunk and one hosted expert."""

from __future__ import annotations

from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.moe.settings import COSINE_WIDTH, MoeSpec
from murmura.protocols.run import ByteTransformerSpec, RunSpec
from murmura.swarm.mode_info import Forecast
from murmura.swarm.models.footprint import (
    Activations,
    Savings,
    optimizer_vectors,
    whole,
)

_VOCABULARY: Final = 256
_DEVICE_VECTORS: Final = 2
_TRUNK_VECTORS: Final = 5
"""Parameters, gradient, last push, newest snapshot and a received one. Excludes optimizer moments."""
_EXPERT_VECTORS: Final = 4
"""Parameters, gradient, scratch and its share of the newest snapshot. Excludes optimizer moments."""


def forecast(run: RunSpec) -> tuple[Forecast, ...]:
    """Estimate the memory of the trunk and of one expert; () if scripts define the experts."""
    if run.data.is_scripted:
        return ()
    model = run.model.require(ByteTransformerSpec)
    spec = run.settings(MoeSpec)
    moments = optimizer_vectors(run.optimizer)
    size = DTYPE_BYTES[model.dtype]
    trunk = trunk_parameters(model, spec)
    expert = expert_parameters(model, spec)
    count = sum(map(len, spec.grids(model.layers)))

    def part(name: str, parameters: int, vectors: int, layers: int) -> Forecast:
        vector = parameters * size
        per_layer = (
            run.training.batch * model.context * Activations.of(model, whole(model)).layer_bytes
        )
        return Forecast(
            name,
            parameters,
            memory_bytes=int((vectors + moments) * vector),
            device_bytes=int((_DEVICE_VECTORS + moments) * vector),
            host_bytes=(vectors - _DEVICE_VECTORS) * vector,
            activation_bytes_max=layers * per_layer,
            # The trunk computes a whole batch at once.
            trainer_bytes=int((_TRUNK_VECTORS + moments) * trunk * size)
            + model.buffer_bytes
            + Activations.of(model, whole(model)).size(
                run.training.batch * model.context, Savings()
            ),
        )

    return (
        part("the trunk, where it trains", trunk, _TRUNK_VECTORS, model.layers),
        part(f"each of {count} experts", expert, _EXPERT_VECTORS, 1),
    )


def trunk_parameters(model: ByteTransformerSpec, spec: MoeSpec) -> int:
    """Count the parameters outside the experts: attention, gates, embedding and head."""
    width = model.width
    places = sum(spec.grid)
    gate = width * places
    if spec.router == "x-moe":
        part = COSINE_WIDTH // len(spec.grid)
        gate = width * part * len(spec.grid) + part * places + 1
    elif spec.scores == "cosine":
        gate = width * COSINE_WIDTH + COSINE_WIDTH * places + 1
    return model.layers * (4 * width**2 + gate) + 2 * _VOCABULARY * width


def expert_parameters(model: ByteTransformerSpec, spec: MoeSpec) -> int:
    """Count the parameters of one expert's two matrices."""
    return 2 * model.width * spec.hidden
