"""Multiplies the rows of many experts at once, because a GPU pays for each call.

Experts with similar numbers of rows form a batch, in which all are padded to the busiest. Unused
experts are not read. The results of padding are discarded, so its gradient is zero.

Shapes: T tokens, k experts per token, E experts, P rows with padding.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from murmura.swarm.inputs.huggingface.grouped import SortedRows
from murmura.swarm.inputs.models.footprint import GPU_WIDENED_ELEMENTS
from murmura.swarm.runtime.hosting.device import send
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.hosting.scaled_rows import in_float16

_FREE_ROWS: Final = 16
"""Multiplying this many takes less time than reading an expert's weights."""


class Batch(NamedTuple):
    experts: slice
    """Of the used experts, in descending order of their rows."""
    rows: slice
    height: int

    def of(self, rows: Tensor) -> Tensor:
        """Return its part of (P, width) as a view (experts, height, width)."""
        return rows[self.rows].unflatten(0, (-1, self.height))  # type: ignore[no-any-return, no-untyped-call]


def batches_for(counts: Sequence[int], experts_max: int) -> Iterator[Batch]:
    """Divide positive, descending row counts so that padding at most doubles a large one."""
    first = row = 0
    while first < len(counts):
        height = counts[first]
        least = height / 2 if height > _FREE_ROWS else 0
        size = sum(count >= least for count in counts[first : first + experts_max])
        yield Batch(slice(first, first + size), slice(row, row + size * height), height)
        first += size
        row += size * height


class ExpertBatches:
    """Like `SortedRows`, with padding. Building it waits for the device once.

    Args:
      matrix_elements: of an expert's largest matrix.
      scales_rows: frozen weights multiply float32 rows in float16.
      elements_max: of the matrices of one batch, which has at least one.
    """

    def __init__(
        self,
        rows: SortedRows,
        matrix_elements: int,
        *,
        scales_rows: bool,
        elements_max: int | None = None,
    ) -> None:
        device = rows.ends.device
        ends = rows.ends.cpu().long()
        counts = ends.diff(prepend=ends.new_zeros(1))
        used = counts.argsort(descending=True, stable=True)[: int(counts.count_nonzero())]
        experts_max = max(1, (elements_max or GPU_WIDENED_ELEMENTS) // matrix_elements)
        self._batches = list(batches_for(counts[used].tolist(), experts_max))
        self._used = send(used, device)
        self._scales_rows = scales_rows

        starts = [torch.arange(b.rows.start, b.rows.stop, b.height) for b in self._batches]
        shifts = torch.zeros_like(ends).index_copy_(0, used, torch.cat(starts)) - (ends - counts)
        places = send(shifts, device)[rows.experts] + torch.arange(len(rows.experts), device=device)
        self._places = rows.unsorted(places)
        # Padding repeats various tokens, because the backward pass adds up equal ones in turn.
        padding = torch.arange(self._batches[-1].rows.stop, device=device) % rows.token_count
        self.tokens = padding.index_copy_(0, places, rows.tokens)
        self.experts = torch.zeros_like(padding).index_copy_(0, places, rows.experts)

    def __iter__(self) -> Iterator[tuple[Batch, Tensor]]:
        """Yield each batch with the indices of its experts, which are on the device."""
        return ((batch, self._used[batch.experts]) for batch in self._batches)

    def product(self, rows: Tensor, stack: Tensor) -> Tensor:
        return cast("Tensor", _Product.apply(rows, stack, self))  # type: ignore[no-untyped-call]

    def unsorted(self, rows: Tensor) -> Tensor:
        return rows.index_select(0, self._places)

    def multiply(self, rows: Tensor, stack: Tensor) -> Tensor:
        """Return the `product` without recording it for a backward pass."""
        if self._scales_rows and rows.dtype == torch.float32 and isinstance(stack, FrozenWeight):
            return in_float16(partial(self.multiply, stack=stack), rows)
        result = rows.new_empty(len(rows), stack.size(2))
        matrices = self._matrices(stack.to(rows.dtype))
        for batch in self._batches:
            advance()
            torch.bmm(batch.of(rows), next(matrices), out=batch.of(result))
        return result

    def stack_gradient(self, rows: Tensor, gradient: Tensor, shape: torch.Size) -> Tensor:
        used = rows.new_empty(len(self._used), *shape[1:])
        for batch in self._batches:
            torch.bmm(batch.of(rows).mT, batch.of(gradient), out=used[batch.experts])
        return rows.new_zeros(shape).index_copy_(0, self._used, used)

    def _matrices(self, stack: Tensor) -> Iterator[Tensor]:
        if isinstance(stack, FrozenWeight):
            return (stack.widened(experts, used=len(self._used)) for _, experts in self)
        ordered = stack.index_select(0, self._used)
        return (ordered[batch.experts] for batch in self._batches)


class _Product(torch.autograd.Function):
    """Both passes gather and convert their matrices, so no copy of them is kept in between."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, stack: Tensor, batches: ExpertBatches) -> Tensor:
        ctx.save_for_backward(rows if stack.requires_grad else None, stack)
        ctx.batches = batches
        return batches.multiply(rows, stack)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor | None, None]:
        rows, stack = ctx.saved_tensors
        of_stack = None if rows is None else ctx.batches.stack_gradient(rows, gradient, stack.shape)
        return ctx.batches.multiply(gradient, stack.mT), of_stack, None
