"""Torch-free memory estimates for a moe run: a trainer's trunk and one hosted expert."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.moe.settings import COSINE_WIDTH, MoeSpec, grids_of, sizes_of
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import Transformer
from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.gossip.forecast import with_references
from murmura.swarm.inputs.models.footprint import (
    Activations,
    Savings,
    adam_trunk_parameters,
    microbatch_tokens,
    optimizer_vectors,
    temporary_bytes,
    whole,
)
from murmura.swarm.mode_info import Forecast

_EXPERTS_SHARE: Final = 2 / 3
"""Of the memory that the trunk leaves. The rest is for activations, transfers and exports."""
_LAYER_ROWS: Final = 18
"""What attention, norms and the router keep of a token, in multiples of the width."""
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
    model = sizes_of(run)
    spec = run.settings(MoeSpec)
    activations = Activations.of(model, whole(model))
    tokens = run.training.batch * run.sample_tokens_max
    trunk = _state(
        run,
        "a trainer's trunk",
        trunk_parameters(model, spec),
        vectors=_TRUNK_VECTORS,
        adam_parameters=adam_trunk_parameters(model),
    )
    trunk = with_references(trunk, spec.averaging(), trunk.parameters)
    size = expert_parameters(model, spec)
    expert = _state(
        run,
        f"each of {expert_count(run)} experts",
        size,
        vectors=_EXPERT_VECTORS,
        adam_parameters=size if _experts_use_adam(run) else 0,
    )
    if model.has_tokenizer:
        least = trunk_activations(model).size(
            spec.microbatches * run.sample_tokens_max, Savings(chunked_loss=True)
        )
        least += temporary_bytes(model, whole(model))
        trunk = replace(trunk, activation_bytes_min=least)
        tokens = min(tokens, microbatch_tokens(model, None, on_cpu=True))
    else:  # it computes a whole batch at once
        least = model.buffer_bytes + activations.size(tokens, Savings())
    trainer = trunk.memory_bytes + least
    per_layer = tokens * activations.layer_bytes
    return (
        replace(trunk, activation_bytes_max=model.layers * per_layer, trainer_bytes=trainer),
        replace(expert, activation_bytes_max=per_layer, trainer_bytes=trainer),
    )


def node_forecast(run: RunSpec, nodes: int) -> Forecast:
    """Estimate the memory of a node with the trunk and an equal share of the experts."""
    trunk, expert = forecast(run)
    count = math.ceil(expert_count(run) / nodes)
    added = math.ceil(count * expert.device_bytes / _EXPERTS_SHARE)
    return replace(
        trunk,
        name=f"the trunk and {count} experts",
        parameters=trunk.parameters + count * expert.parameters,
        memory_bytes=trunk.memory_bytes + added,
        device_bytes=trunk.device_bytes + added,
    )


def _experts_use_adam(run: RunSpec) -> bool:
    """In a run with Muon. The byte model's experts ignore `expert_scale`."""
    optimizer = run.optimizer
    is_scaled = isinstance(optimizer, MuonSpec) and optimizer.expert_scale > 0
    return is_scaled and run.model.has_tokenizer


def _state(
    run: RunSpec, name: str, parameters: int, *, vectors: int, adam_parameters: int
) -> Forecast:
    """With Muon, only the `adam_parameters` have a second moment."""
    vector = parameters * DTYPE_BYTES[run.model.dtype]
    moments = optimizer_vectors(run.optimizer)
    if isinstance(run.optimizer, MuonSpec):
        moments = 1 + min(1.0, adam_parameters / parameters)
    return Forecast(
        name,
        parameters,
        memory_bytes=int((vectors + moments) * vector),
        device_bytes=int((_DEVICE_VECTORS + moments) * vector),
        host_bytes=(vectors - _DEVICE_VECTORS) * vector,
    )


def trunk_activations(model: Transformer) -> Activations:
    """For a Hugging Face model. Recomputing a layer would call its hosts again, so all count as one."""
    sizes = Activations.of(model, whole(model))
    return replace(
        sizes, layers=0, layer_bytes=(model.layers + 1) * _LAYER_ROWS * sizes.input_bytes
    )


def expert_count(run: RunSpec) -> int:
    return sum(map(len, grids_of(run)))


def experts_within(run: RunSpec, left_bytes: int) -> int:
    """Return how many experts of a Hugging Face model fit beside the trunk. Snapshots are on disk."""
    return max(0, int(_EXPERTS_SHARE * left_bytes) // forecast(run)[1].device_bytes)


def trunk_parameters(model: Transformer, spec: MoeSpec) -> int:
    """Count the parameters outside the experts: attention, gates, embedding and head."""
    if model.has_tokenizer:
        return model.parameters - model.layers * spec.grid[0] * expert_parameters(model, spec)
    width = model.width
    places = sum(spec.grid)
    gate = width * places
    if spec.router == "x-moe":
        part = COSINE_WIDTH // len(spec.grid)
        gate = width * part * len(spec.grid) + part * places + 1
    elif spec.scores == "cosine":
        gate = width * COSINE_WIDTH + COSINE_WIDTH * places + 1
    return model.layers * (4 * width**2 + gate) + 2 * _VOCABULARY * width


def expert_parameters(model: Transformer, spec: MoeSpec) -> int:
    """Count the parameters of one expert: three matrices if it is gated, and otherwise two."""
    return (3 if model.has_tokenizer else 2) * model.width * spec.hidden
