"""Multiplies consecutive groups of rows, each by its own matrix of a stack."""

from __future__ import annotations

import itertools
from typing import Any, Final, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.swarm.huggingface.frozen import FrozenWeight

_ALIGNMENT_BYTES: Final = 16
"""Of each row of the operands of torch's grouped product."""


def grouped_product(rows: Tensor, stack: Tensor, ends: Tensor) -> Tensor:
    """Return the products (R, outputs), in the type of the rows.

    Args:
      rows: (R, inputs).
      stack: (groups, inputs, outputs).
      ends: (groups,) in int32, the index after each group's last row.
    """
    from transformers.integrations.moe import _grouped_mm  # it has a fallback for every device

    stack = stack.to(rows.dtype)
    if isinstance(stack, FrozenWeight):
        bounds = enumerate(itertools.pairwise([0, *ends.tolist()]))
        spans = {group: slice(start, stop) for group, (start, stop) in bounds if start < stop}
        return cast("Tensor", _FrozenProduct.apply(rows, stack, spans))  # type: ignore[no-untyped-call]
    _, inputs, outputs = stack.shape
    multiple = _ALIGNMENT_BYTES // rows.element_size()
    if inputs % multiple or outputs % multiple:
        rows = F.pad(rows, (0, -inputs % multiple))
        stack = F.pad(stack, (0, -outputs % multiple, 0, -inputs % multiple))
        return grouped_product(rows, stack, ends)[:, :outputs]
    if not stack.mT.is_contiguous():
        stack = stack.contiguous()
    return cast("Tensor", _grouped_mm(rows.contiguous(), stack, ends))


class _FrozenProduct(torch.autograd.Function):
    """Both passes widen the matrices that they need, so nothing is kept in between."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, stack: FrozenWeight, spans: dict[int, slice]) -> Tensor:
        ctx.save_for_backward(stack)
        ctx.spans = spans
        return _multiply(rows, stack, spans)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        (stack,) = ctx.saved_tensors
        return _multiply(gradient, stack.mT, ctx.spans), None, None


def _multiply(rows: Tensor, stack: FrozenWeight, spans: dict[int, slice]) -> Tensor:
    result = rows.new_empty(len(rows), stack.size(2))
    for span, matrix in zip(spans.values(), stack.matrices(list(spans)), strict=True):
        result[span] = rows[span] @ matrix
    return result
