"""Builds a mixture whose experts are in bfloat16, without ever holding all of them in float32."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.causal_lm import (
    PREFIX,
    CausalLm,
    open_weights,
    skeleton,
    stored_config,
)
from murmura.swarm.inputs.huggingface.drawn import deviation_of, initialize, redraw
from murmura.swarm.inputs.huggingface.experts import lean_stacks
from murmura.swarm.inputs.huggingface.weights import fill
from murmura.swarm.inputs.model_files.folder import weight_files
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.inputs.models.initial import fill_uniform
from murmura.swarm.runtime.hosting.progress import advance


@offline()
def build_lean(folder: Path, *, seed: int, tied: bool, files: int) -> CausalLm:
    """Like `build_whole`, with the experts rounded to nearest, for `LeanExperts`. Raises DataError."""
    config = stored_config(folder, tied=tied, files=files)
    network = skeleton(config)
    if problem := lean_problem(network):
        raise DataError(f"{problem}: remove optimizer.expert_bits")
    stacks = lean_stacks(network)
    if weight_files(folder, files):
        fill(network, open_weights(folder, files, network), None, lean=stacks.keys())
        return CausalLm(network).train()
    module, other = (_without_experts(config, torch_seed) for torch_seed in (0, 1))
    if module is None or other is None:
        raise DataError(
            f"a {config.model_type} model cannot be initialized with 16-bit experts: give it"
            " weights, or remove optimizer.expert_bits"
        )
    redraw(module, other, config, seed)
    del other
    for name, outline in stacks.items():
        weights = torch.empty(outline.shape, dtype=torch.bfloat16)
        fill_uniform(weights, name=PREFIX + name, deviation=deviation_of(config), seed=seed)
        _replace(module.network, name, weights)
        advance()
    return module.train()


def lean_problem(network: Any) -> str:
    """Say why a model, which may be an outline, cannot have 16-bit experts; empty if it can."""
    if lean_stacks(network):
        return ""
    return f"the experts of a {network.config.model_type} model cannot be trained in 16 bits"


def _without_experts(config: Any, torch_seed: int) -> CausalLm | None:
    """Return the library's initial weights and empty stacks; None if only its constructor has them."""
    network = skeleton(config)
    for name, outline in lean_stacks(network).items():
        _replace(network, name, outline[:0])
    if not initialize(network, torch_seed):
        return None
    network.tie_weights()
    return CausalLm(network)


def _replace(network: nn.Module, name: str, weights: Tensor) -> None:
    path, _, attribute = name.rpartition(".")
    setattr(network.get_submodule(path), attribute, nn.Parameter(weights, requires_grad=False))
