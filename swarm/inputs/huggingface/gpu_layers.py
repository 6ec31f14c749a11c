"""Forms of a model's layers that launch fewer kernels on a GPU, or reach its tensor cores.

Only rounding differs. `gpu_trials` decides which of them a device may use.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from murmura.swarm.inputs.huggingface import gpu_trials
from murmura.swarm.inputs.huggingface.experts import batch_experts
from murmura.swarm.inputs.huggingface.narrow_products import narrow_products, never
from murmura.swarm.inputs.huggingface.norms import fuse_norms, is_usual, layer_norms, narrowed
from murmura.swarm.runtime.hosting.device import device_of, is_large, tensor_core_dtype


def adapt_layers(network: Any, may_round: Callable[[], bool]) -> None:
    """Change a network that is on its GPU already.

    Args:
      may_round: tells whether a product outside autocast may use float16. The answer must not
        change between a forward pass and its recomputation.
    """
    device = device_of(network)
    dtype = tensor_core_dtype(device)
    if dtype is None or not gpu_trials.works(gpu_trials.float16_products, device):
        may_round = never
    if gpu_trials.works(gpu_trials.batched_experts, device):
        batch_experts(network, may_round)
    if gpu_trials.works(gpu_trials.fused_norms, device):
        _fuse_layers(network)
    if dtype is not None:
        narrow_products(network, dtype, may_round)


def _fuse_layers(network: Any) -> None:
    """Trained layers are left to `torch.compile`."""
    if any(norm.weight.requires_grad for norm in layer_norms(network)):
        return
    fuse_norms(network)
    for module in network.modules():
        if is_usual(module, "RotaryEmbedding"):
            module.register_forward_hook(lambda _, __, waves: tuple(map(narrowed, waves)))
        elif is_usual(module, "MLP") and hasattr(module, "gate_proj"):
            module.forward = partial(_gated, module)


def _gated(mlp: Any, x: Tensor) -> Tensor:
    """Recomputing the activation function takes little time, and saves a seventh of the memory."""

    def gate(gates: Tensor, values: Tensor) -> Any:
        return mlp.act_fn(gates) * values

    inputs = mlp.gate_proj(x), mlp.up_proj(x)
    if torch.is_grad_enabled() and is_large(x):
        hidden = checkpoint(gate, *inputs, use_reentrant=False, preserve_rng_state=False)
    else:
        hidden = gate(*inputs)
    y: Tensor = mlp.down_proj(hidden)
    return y
