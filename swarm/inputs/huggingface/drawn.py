"""Initial weights for a model, or a stage of one, that is trained from scratch."""

from __future__ import annotations

import math
from typing import Any, Final

import torch
from torch import nn

from murmura.swarm.inputs.models.initial import fill_uniform, forked_rng
from murmura.swarm.runtime.hosting.progress import advance

_USUAL_DEVIATION: Final = 0.02


def deviation_of(config: Any) -> float:
    """Return the standard deviation of a model's initial matrices."""
    return float(getattr(config, "initializer_range", 0.0) or _USUAL_DEVIATION)


def redraw(module: nn.Module, other: nn.Module, config: Any, seed: int) -> None:
    """Replace random parameters with ones that have the same bits on every machine.

    Args:
      other: initialized with another seed. Parameters that are equal in both, such as norms, stay.
    """
    deviation = deviation_of(config)
    others = dict(other.named_parameters())
    for name, parameter in module.named_parameters():
        advance()
        if not torch.equal(parameter, others[name]):
            fill_uniform(parameter, name=name, deviation=deviation, seed=seed)


def initialize(network: Any, torch_seed: int) -> bool:
    """Allocate meta parameters and let the library initialize them. Returns whether it did all."""

    def allocate(module: nn.Module) -> None:
        advance()
        for name, meta in list(module.named_parameters(recurse=False)):
            setattr(module, name, nn.Parameter(torch.full(meta.shape, math.nan)))
        network._init_weights(module)

    with forked_rng(torch_seed):
        network.apply(allocate)
    return not any(parameter.isnan().any() for parameter in network.parameters())
