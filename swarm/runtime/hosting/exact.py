"""Elementwise arithmetic with the same bits on every CPU, for state that peers compute separately.

Torch's single `+`, `-`, `*` and `/` are exactly rounded. But `alpha=`, `lerp` and `addcmul` round
once on CPUs with fused multiply-add and twice on others, and `sqrt` depends on the CPU's vendor.
GPUs and 16-bit dtypes hold no such state, and keep torch's operations.
"""

from __future__ import annotations

import functools
from typing import Final

import numpy as np
import torch
from torch import Tensor

_CACHED_ELEMENTS: Final = 1 << 14


def multiply_add(
    base: Tensor, values: Tensor, factor: Tensor | float, *, out: Tensor | None = None
) -> Tensor:
    """Return `base + values * factor` for vectors (n,). In float32 the result is rounded only once."""
    if base.is_cpu and base.dtype == torch.float64:
        return torch.add(base, values * factor, out=out)
    if base.is_cpu and base.dtype == torch.float32 and not _torch_fuses():
        return _emulated(base, values, factor, torch.empty_like(base) if out is None else out)
    return _native(base, values, factor, out)


def sqrt(values: Tensor, *, out: Tensor | None = None) -> Tensor:
    """Return the exactly rounded square roots."""
    if not values.is_cpu or values.dtype not in (torch.float32, torch.float64):
        return torch.sqrt(values, out=out)
    roots = torch.empty_like(values) if out is None else out
    with np.errstate(invalid="ignore"):
        np.sqrt(values.numpy(), out=roots.numpy())
    return roots


def power(base: float, exponent: int) -> float:
    """Return `base ** exponent` without the C library, whose rounding varies."""
    result = 1.0
    for bit in f"{exponent:b}":
        result = result * result * (base if bit == "1" else 1.0)
    return result


def _native(base: Tensor, values: Tensor, factor: Tensor | float, out: Tensor | None) -> Tensor:
    if isinstance(factor, Tensor):
        return torch.addcmul(base, values, factor, out=out)
    return torch.add(base, values, alpha=factor, out=out)


@functools.cache
def _torch_fuses() -> bool:
    """Test a sum that is 0 if the product is rounded, in the vectorized loop and in its remainder."""
    root = 1 + 2**-12
    values = torch.full((255,), root, dtype=torch.float32, device="cpu")
    base = torch.full_like(values, -1 - 2**-11)
    factors: tuple[Tensor | float, ...] = root, values
    return all(_native(base, values, factor, None).all() for factor in factors)


def _emulated(base: Tensor, values: Tensor, factor: Tensor | float, out: Tensor) -> Tensor:
    """The product is exact in float64. Rounding the sum to odd makes the second rounding harmless.

    Source: Boldo and Melquiond 2008, "Emulation of a FMA and correctly rounded sums".
    """
    factors = torch.as_tensor(factor, dtype=torch.float32).expand_as(base)
    arrays = [tensor.detach().numpy() for tensor in (base, values, factors, out)]
    with np.errstate(invalid="ignore", over="ignore"):
        for start in range(0, len(base), _CACHED_ELEMENTS):
            a, b, c, result = (array[start : start + _CACHED_ELEMENTS] for array in arrays)
            product = np.multiply(b, c, dtype=np.float64)
            total = product + a
            added = total - product
            error = (product - (total - added)) + (a - added)
            bits = total.view(np.int64)
            bits -= error * total < 0
            bits |= np.abs(error) > 0
            result[:] = total
    return out
