"""RMS norms in fewer passes over their input. Only rounding differs."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.swarm.runtime.hosting.device import autocast_dtype

FUSED_FAMILIES: Final = (
    "Granite",
    "GraniteMoe",
    "GptOss",
    "Llama",
    "Mistral",
    "Mixtral",
    "Phi3",
    "Qwen2",
    "Qwen3",
    "Qwen3Moe",
    "SmolLM3",
)
"""Their norms, feed-forward blocks and rotary embeddings are tested to be the usual ones."""


def is_usual(module: nn.Module, kind: str) -> bool:
    return type(module).__name__.removesuffix(kind) in FUSED_FAMILIES


def layer_norms(network: nn.Module) -> list[Any]:
    named = network.named_modules()
    return [module for name, module in named if ".layers." in name and is_usual(module, "RMSNorm")]


def fuse_norms(network: nn.Module) -> None:
    for norm in layer_norms(network):
        norm.forward = partial(_normalized, norm)


def narrowed(x: Tensor) -> Tensor:
    """Convert once what each of the following products would convert."""
    return x.to(autocast_dtype(x.device) or x.dtype)


def _normalized(norm: Any, x: Tensor) -> Tensor:
    with torch.autocast(x.device.type, enabled=False):  # the kernel sums in float32 by itself
        if x.is_cpu:
            wide = x.to(norm.weight.dtype)
            y = _RmsNorm.apply(wide, norm.weight, norm.variance_epsilon)  # type: ignore[no-untyped-call]
        else:
            y = F.rms_norm(x, norm.weight.shape, norm.weight.to(x.dtype), norm.variance_epsilon)
    return narrowed(y)


class _RmsNorm(torch.autograd.Function):
    """torch has no such kernel for a CPU, where its composition makes twice as many passes."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, epsilon: float) -> Tensor:
        lengths: Tensor = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
        factors = lengths.square_().div_(x.size(-1)).add_(epsilon).rsqrt_()
        unit = x * factors
        ctx.save_for_backward(unit, factors, weight)
        return unit * weight

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor | None, None]:
        unit, factors, weight = ctx.saved_tensors
        products = gradient * unit
        of_weight = products.flatten(0, -2).sum(dim=0) if ctx.needs_input_grad[1] else None
        along = (products @ weight)[..., None]
        of_x = torch.mul(gradient, weight, out=products)
        return of_x.addcmul_(unit, along, value=-1 / len(weight)).mul_(factors), of_weight, None
