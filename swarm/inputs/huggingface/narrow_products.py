"""Products of linear layers in 16 bits, on a GPU's tensor cores or a CPU with bfloat16."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.swarm.inputs.huggingface.frozen import FrozenWeight, operand
from murmura.swarm.runtime.hosting.device import autocast_dtype
from murmura.swarm.runtime.hosting.scaled_rows import ROWS_MAX, float16_linear

_SCALED_WORK_MIN: Final = 2e8
"""A product of fewer multiplications is done in float32 before its rows would be scaled."""
_CONVERSION_ROWS: Final = 64
"""Converting a matrix takes about as long as multiplying this many rows by it in float32."""


def never() -> bool:
    return False


def narrow_products(
    network: nn.Module, dtype: torch.dtype, may_round: Callable[[], bool] = never
) -> None:
    """Under autocast, multiply by 16-bit weights as they are stored."""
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
