"""Emulates the rounding of mixed precision. Real bfloat16 products are very slow on many CPUs."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

_PRODUCTS: Final = frozenset({"mm", "addmm", "bmm", "baddbmm", "_grouped_mm"})
_ATTENTION: Final = "_scaled_dot_product_flash_attention_for_cpu"


class Bfloat16Rounding(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """In this block and thread, rounds the operands and results of matrix products in both passes."""

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = op.overloadpacket.__name__
        if name in _PRODUCTS or name == _ATTENTION:
            return _rounded(op(*map(_rounded, args), **kwargs or {}))
        return op(*args, **kwargs or {})


def _rounded(value: Any) -> Any:
    """Frozen weights are another subclass, and have at most 16 bits already."""
    is_wide = type(value) in (Tensor, nn.Parameter) and value.dtype is torch.float32
    return value.bfloat16().float() if is_wide else value
