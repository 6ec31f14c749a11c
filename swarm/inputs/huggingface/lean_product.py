"""Multiplies rows by 16-bit experts, and adds the gradient of those to their momentum.

Only the matrices of one batch of experts are ever widened, or have a gradient.
"""

from __future__ import annotations

from typing import Any, cast

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface.expert_batches import ExpertBatches
from murmura.swarm.runtime.hosting.lean_experts import Momentum
from murmura.swarm.runtime.hosting.progress import advance


def lean_product(
    batches: ExpertBatches, rows: Tensor, stack: Tensor, momentum: Momentum, *, is_transposed: bool
) -> Tensor:
    """Like `batches.product`, in the type of the rows, which must require a gradient to train.

    Args:
      stack: (experts, outputs, inputs), or (experts, inputs, outputs) if it `is_transposed`.
    """
    return cast("Tensor", _Product.apply(rows, stack, batches, momentum, is_transposed))  # type: ignore[no-untyped-call]


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        rows: Tensor,
        stack: Tensor,
        batches: ExpertBatches,
        momentum: Momentum,
        is_transposed: bool,
    ) -> Tensor:
        ctx.save_for_backward(rows, stack)
        ctx.rest = batches, momentum, is_transposed
        return _multiply(batches, rows, stack, transposes=not is_transposed)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None, None, None]:
        rows, stack = ctx.saved_tensors
        batches, momentum, is_transposed = ctx.rest
        left, right = (rows, gradient) if is_transposed else (gradient, rows)
        for batch, experts in batches:
            momentum.add_product(experts, batch.of(left).mT, batch.of(right))
        return _multiply(batches, gradient, stack, transposes=is_transposed), None, None, None, None


def _multiply(batches: ExpertBatches, rows: Tensor, stack: Tensor, *, transposes: bool) -> Tensor:
    result = rows.new_empty(len(rows), stack.size(1 if transposes else 2))
    for batch, experts in batches:
        advance()
        matrices = stack.index_select(0, experts).to(rows.dtype)
        torch.bmm(batch.of(rows), matrices.mT if transposes else matrices, out=batch.of(result))
    return result
