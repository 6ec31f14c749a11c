"""Products of float32 tensors on float16 tensor cores, without loss scaling.

Each row is divided by its largest value, and its result is multiplied by that again. A sum is thus
at most that of the other operand's magnitudes, however large or small activations and gradients are.
There is no state and no retry, and the error is an eighth of that of bfloat16.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, cast

import torch
from torch import Tensor

ROWS_MAX: Final = 1 << 15
"""A weight's gradient adds up to 1 for each row, and must stay within float16."""
_PEAK_MIN: Final = 1e-30


def in_float16(multiply: Callable[[Tensor], Tensor], rows: Tensor) -> Tensor:
    """Apply a linear function of float16 rows to float32 ones. It is not differentiable."""
    narrow, peaks = _scaled(rows)
    return multiply(narrow) * peaks


def float16_linear(rows: Tensor, weight: Tensor) -> Tensor:
    """Return `rows @ weight.T` in float32."""
    return cast("Tensor", _Linear.apply(rows, weight))  # type: ignore[no-untyped-call]


def _scaled(rows: Tensor) -> tuple[Tensor, Tensor]:
    peaks = torch.linalg.vector_norm(rows, torch.inf, dim=1, keepdim=True).clamp_(min=_PEAK_MIN)
    return torch.div(rows, peaks, out=rows.new_empty(rows.shape, dtype=torch.float16)), peaks


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: Tensor) -> Tensor:
        narrow, peaks = _scaled(rows)
        ctx.save_for_backward(weight, narrow if weight.requires_grad else None, peaks)
        return (narrow @ weight.half().t()) * peaks

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, Tensor | None]:
        weight, narrow, peaks = ctx.saved_tensors
        of_rows = of_weight = None
        if ctx.needs_input_grad[0]:
            of_rows = in_float16(lambda rows: rows @ weight.half(), gradient)
        if ctx.needs_input_grad[1]:
            of_weight = in_float16(lambda rows: rows @ narrow, (gradient * peaks).t())
        return of_rows, of_weight
