"""Applies several experts to rows that are sorted by expert, as one graph.

Experts move between hosts one by one, so their matrices are not stacked. Stacking them for each call
would copy all their weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.moe.huggingface.model import GatedExpert
from murmura.swarm.runtime.hosting.progress import advance, check_interrupt

_CPU_ACTIVATIONS_MAX: Final = 8192
"""Per expert. With more, a CPU is faster with one expert at a time than with all their activations."""


def apply_experts(experts: Sequence[GatedExpert], x: Tensor, counts: Sequence[int]) -> Tensor:
    """Return the outputs (P, C) for rows (P, C), of which each expert has `counts` in turn."""
    activations = len(x) * experts[0].down_proj.size(1) / len(experts)
    if (x.is_cpu and activations > _CPU_ACTIVATIONS_MAX) or not all(e.is_plain for e in experts):
        groups = zip(experts, x.split_with_sizes(counts), strict=True)
        return torch.cat([expert(rows) for expert, rows in groups])
    if torch.is_autocast_enabled(x.device.type):
        x = x.to(torch.get_autocast_dtype(x.device.type))
    gate, up = _linear(x, counts, [expert.gate_up_proj for expert in experts]).chunk(2, dim=-1)
    return _linear(F.silu(gate) * up, counts, [expert.down_proj for expert in experts])


def _linear(x: Tensor, counts: Sequence[int], weights: Sequence[Tensor]) -> Tensor:
    matrices = (weight.to(x.dtype) for weight in weights)
    return cast("Tensor", _GroupedLinear.apply(x, counts, *matrices))  # type: ignore[no-untyped-call]


class _GroupedLinear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, counts: Sequence[int], *weights: Tensor) -> Tensor:
        ctx.counts = counts
        ctx.save_for_backward(x, *weights)
        return _multiply(x, counts, [weight.T for weight in weights])

    @staticmethod
    def backward(ctx: Any, grad_y: Tensor) -> tuple[Tensor | None, ...]:
        x, *weights = ctx.saved_tensors
        grad_x = _multiply(grad_y, ctx.counts, weights)
        columns = grad_y.T.split_with_sizes(ctx.counts, dim=1)
        return grad_x, None, *map(torch.mm, columns, x.split_with_sizes(ctx.counts))


def _multiply(x: Tensor, counts: Sequence[int], matrices: Sequence[Tensor]) -> Tensor:
    y = x.new_empty(len(x), matrices[0].size(1))
    groups = x.split_with_sizes(counts), matrices, y.split_with_sizes(counts)
    for rows, matrix, out in zip(*groups, strict=True):
        advance()
        check_interrupt()
        torch.mm(rows, matrix, out=out)
    return y
