"""Forms of a model's layers that launch fewer kernels on a GPU, or reach its tensor cores.

Only rounding differs. `gpu_trials` decides which of them a device may use.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from murmura.swarm.inputs.huggingface import gpu_trials
from murmura.swarm.inputs.huggingface.experts import batch_experts
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight, operand
from murmura.swarm.inputs.huggingface.norms import fuse_norms, is_usual, layer_norms, narrowed
from murmura.swarm.runtime.hosting.device import (
    autocast_dtype,
    device_of,
    is_large,
    tensor_core_dtype,
)
from murmura.swarm.runtime.hosting.scaled_rows import ROWS_MAX, float16_linear

_SCALED_WORK_MIN: Final = 2e8
"""A product of fewer multiplications is done in float32 before its rows would be scaled."""
_CONVERSION_ROWS: Final = 64
"""Converting a matrix takes about as long as multiplying this many rows by it in float32."""


def adapt_layers(network: Any, may_round: Callable[[], bool]) -> None:
    """Change a network that is on its GPU already.

    Args:
      may_round: tells whether a product outside autocast may use float16. The answer must not
        change between a forward pass and its recomputation.
    """
    device = device_of(network)
    dtype = tensor_core_dtype(device)
    if dtype is None or not gpu_trials.works(gpu_trials.float16_products, device):
        may_round = _never
    if gpu_trials.works(gpu_trials.batched_experts, device):
        batch_experts(network, may_round)
    if gpu_trials.works(gpu_trials.fused_norms, device):
        _fuse_layers(network)
    if dtype is not None:
        narrow_products(network, dtype, may_round)


def _never() -> bool:
    return False


def narrow_products(
    network: nn.Module, dtype: torch.dtype, may_round: Callable[[], bool] = _never
) -> None:
    """Under autocast, multiply by 16-bit weights as they are stored. A CPU gains from this too."""
    for layer in base_layers(network):
        if isinstance(layer.weight, FrozenWeight):
            layer.weight.prepare_for(dtype)
        layer.forward = partial(_linear, layer, may_round)  # type: ignore[method-assign]


def base_layers(network: nn.Module) -> list[nn.Linear]:
    """Return the linear layers that are not adapters."""
    named = network.named_modules()
    return [layer for name, layer in named if type(layer) is nn.Linear and ".lora_" not in name]


def _linear(layer: nn.Linear, may_round: Callable[[], bool], x: Tensor) -> Tensor:
    if (dtype := autocast_dtype(x.device)) is not None:
        return F.linear(x, operand(layer.weight, dtype), layer.bias)
    if not (may_round() and _repays_scaling(x, layer.weight)):
        return F.linear(x, layer.weight, layer.bias)
    y = float16_linear(x.reshape(-1, x.size(-1)), operand(layer.weight, torch.float16))
    if layer.bias is not None:
        y += layer.bias
    return y if x.dim() == 2 else y.view(*x.shape[:-1], y.size(1))  # adapters would copy a view


def _repays_scaling(x: Tensor, weight: Tensor) -> bool:
    """A frozen weight is converted for float32, and any other for float16."""
    rows = x.numel() // x.size(-1)
    saved = rows + (_CONVERSION_ROWS if isinstance(weight, FrozenWeight) else -_CONVERSION_ROWS)
    is_possible = x.dtype == torch.float32 and 0 < rows <= ROWS_MAX
    return is_possible and saved * weight.numel() >= _SCALED_WORK_MIN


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
