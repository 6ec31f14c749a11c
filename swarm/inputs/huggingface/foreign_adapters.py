"""Compare adapters from `peft` with their base model. Names are those that a network has."""

from __future__ import annotations

from collections.abc import Mapping, Set
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.causal_lm import bare
from murmura.swarm.inputs.huggingface.weights import Weights
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import weight_files


def targets_for(modules: Set[str], base: Path) -> list[str]:
    """Return the shortest names that select these modules and no other. Raises DataError."""
    others = (name for name, _ in _outline(base).named_modules() if name not in modules)
    ambiguous = {suffix for name in others for suffix in suffixes(name)}
    shortest = (next((s for s in suffixes(name) if s not in ambiguous), name) for name in modules)
    return sorted(set(shortest))


def suffixes(module: str) -> list[str]:
    """Return the targets that match a module, the shortest first."""
    parts = module.split(".")
    return [".".join(parts[start:]) for start in reversed(range(len(parts)))]


def check_copies(copies: Mapping[str, Tensor], base: Path) -> None:
    """Raise DataError unless these are the base model's own weights, perhaps rounded.

    `peft` saves the embedding and the head if either has an adapter.
    """
    network = _outline(base)
    is_tied = bool(getattr(network.config, "tie_word_embeddings", False))
    weights = Weights(weight_files(base), network, tied=is_tied)
    parameters = dict(network.named_parameters(remove_duplicate=False))
    for key, copy in copies.items():
        name = key.replace(".base_layer.", ".")
        is_known = name in parameters and weights.covers([name])
        if not (is_known and torch.equal(weights[name].to(copy.dtype), copy)):
            raise DataError(
                f"the base model has no place for the adapters' {key[:200]!a}, which is neither an"
                " adapter nor a copy of its own weights: merge them with peft"
            )


def _outline(base: Path) -> Any:
    with torch.device("meta"):
        return bare(open_config(base))
