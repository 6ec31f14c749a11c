"""Multiplies consecutive groups of rows, each by its own matrix of a stack."""

from __future__ import annotations

import itertools
from typing import Any, Final, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from murmura.swarm.inputs.huggingface.row_counts import added_rows

_ALIGNMENT_BYTES: Final = 16
"""Of the address and of each row of the operands of torch's grouped product."""


class SortedRows:
    """A row for each of the experts (T, k) that tokens have chosen, sorted by expert."""

    def __init__(self, chosen: Tensor, expert_count: int) -> None:
        self.token_count = len(chosen)
        self.experts, self._order = chosen.flatten().sort()
        self.tokens = self._order // chosen.size(1)
        every = torch.arange(expert_count, device=chosen.device)
        self.ends = torch.searchsorted(self.experts, every, right=True, out_int32=True)

    def product(self, rows: Tensor, stack: Tensor) -> Tensor:
        """Multiply each row by its expert's matrix of a stack (experts, inputs, outputs)."""
        return grouped_product(rows, stack, self.ends)

    def unsorted(self, rows: Tensor) -> Tensor:
        """Return the rows (T * k, ...) in the order of the tokens' choices."""
        return rows.new_empty(rows.shape).index_copy_(0, self._order, rows)


class PaddedRows:
    """Like `SortedRows` on a CPU, with `added_rows` for each expert. They repeat the first token."""

    def __init__(self, rows: SortedRows) -> None:
        counts = rows.ends.diff(prepend=rows.ends.new_zeros(1))
        added = torch.tensor([added_rows(count) for count in counts.tolist()])
        self._rows = rows
        self._places = torch.arange(len(rows.tokens)) + (added.cumsum(0) - added)[rows.experts]
        self._ends = (counts + added).cumsum(0, dtype=torch.int32)
        self.experts = torch.repeat_interleave(counts + added)
        self.tokens = torch.zeros_like(self.experts).index_copy_(0, self._places, rows.tokens)

    def product(self, rows: Tensor, stack: Tensor) -> Tensor:
        return grouped_product(rows, stack, self._ends)

    def unsorted(self, rows: Tensor) -> Tensor:
        return self._rows.unsorted(rows.index_select(0, self._places))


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
    if not stack.is_cpu and stack.storage_offset() % multiple:  # a view of the flat parameters
        stack = stack.clone()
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
