"""Input shapes and weight initialization of classifiers."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable

import torch
from torch import nn

from murmura.protocols.ids import PeerID
from murmura.swarm.inputs.models.initial import fill_uniform, forked_rng


def peer_seed(seed: int, peer: PeerID) -> int:
    """Return a peer's own seed, for runs in which peers start from different weights."""
    digest = hashlib.sha256(b"murmura independent start:%d:" % seed + peer).digest()
    return int.from_bytes(digest[:8], "little") >> 1


def build_quietly(make: Callable[[], nn.Module], dtype: str) -> nn.Module:
    """Build a module without advancing torch's global RNG. Its weights are initialized afterwards."""
    with forked_rng():
        return make().to(getattr(torch, dtype))


@torch.no_grad()
def fill_for_relu(module: nn.Module, *, seed: int, output: str) -> None:
    """Apply He initialization (He et al. 2015, arXiv:1502.01852), and zero the biases.

    Args:
      output: Name of the weight that is not followed by a ReLU.
    """
    for name, parameter in module.named_parameters():
        if parameter.dim() < 2:
            parameter.fill_(1.0 if name.endswith("norm.weight") else 0.0)
            continue
        inputs = math.prod(parameter.shape[1:])
        gain = 1.0 if name == output else 2.0
        fill_uniform(parameter, name=name, deviation=math.sqrt(gain / inputs), seed=seed)
