"""One layer of 4-bit experts with adapters, against `peft`'s and the library's own functions.

Those widen all experts. Both sides have the same tensors, and take turns on one thread.
"""

from __future__ import annotations

import copy
import time
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn

from murmura.protocols.run.model import LoraSpec
from murmura.swarm.inputs.huggingface.adapters import add_adapters, linear_layers
from murmura.swarm.inputs.huggingface.causal_lm import build_whole
from testkit.swarm.huggingface.experts import use_library_experts

_TURNS: Final = 5


def figures(model: Path) -> dict[str, float]:
    torch.set_num_threads(1)
    network: Any = build_whole(model, seed=0, frozen_bits=4).network
    add_adapters(network, LoraSpec(rank=16, alpha=32.0, targets=linear_layers(network)))
    ours = network.model.layers[0].mlp
    for adapter in _trained(ours):
        nn.init.normal_(adapter, std=0.02)
    shared = {id(weight): weight for weight in ours.parameters()}
    theirs = use_library_experts(copy.deepcopy(ours, shared))
    width = network.config.hidden_size
    token = _compare("expert_token", ours, theirs, torch.randn(1, 1, width))
    sequence = torch.randn(1, 512, width, requires_grad=True)
    return token | _compare("expert_training", ours, theirs, sequence)


def _compare(name: str, ours: nn.Module, theirs: nn.Module, x: Tensor) -> dict[str, float]:
    seconds: dict[nn.Module, list[float]] = {ours: [], theirs: []}
    results = {}
    for layer in (ours, theirs) * _TURNS:
        began_s = time.process_time()
        results[layer] = _compute(layer, x)
        seconds[layer].append(time.process_time() - began_s)
    pairs = zip(results[ours], results[theirs], strict=True)
    return {
        f"{name}_speedup": min(seconds[theirs]) / min(seconds[ours]),
        f"{name}_cpu_seconds": min(seconds[ours]),
        f"{name}_error": max(float(found.dist(due) / due.norm()) for found, due in pairs),
    }


def _compute(layer: nn.Module, x: Tensor) -> list[Tensor]:
    """Return the output, and all gradients if the input needs one."""
    with torch.set_grad_enabled(x.requires_grad):
        y = layer(x)
    if not x.requires_grad:
        return [y]
    return [y.detach(), *torch.autograd.grad(y.square().sum(), [x, *_trained(layer)])]


def _trained(layer: nn.Module) -> list[Tensor]:
    return [weight for weight in layer.parameters() if weight.requires_grad]
