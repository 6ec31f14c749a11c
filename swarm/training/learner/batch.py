"""Batches as tensors, their division into microbatches, and their loss."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from murmura.swarm.inputs.data.sequences import PADDING, TokenBatch
from murmura.swarm.runtime.hosting.device import send


@dataclass(frozen=True, slots=True)
class Batch:
    """Inputs and targets. The first dimension of both is the sample."""

    x: Tensor
    y: Tensor

    def to(self, device: torch.device) -> Self:
        return replace(self, x=send(self.x, device), y=send(self.y, device))

    def take(self, rows: list[int]) -> Self:
        return replace(self, x=self.x[rows], y=self.y[rows])

    def costs(self) -> list[int]:
        """Return the relative work of each sample."""
        return [1] * len(self.x)

    def parts(self, size: int | None) -> Iterator[Batch]:
        """Yield microbatches of at most `size` samples; None sets no limit."""
        count = 1 if size is None else -(-len(self.x) // size)
        for x, y in zip(self.x.chunk(count), self.y.chunk(count), strict=True):
            yield Batch(x, y)


class HostBatch(Batch):
    """Stays on the host. `example_losses` derives shapes from it, for which a GPU would have to stop."""

    __slots__ = ()

    def to(self, device: torch.device) -> Self:
        return self


@dataclass(frozen=True, slots=True)
class ExampleBatch(Batch):
    """Padded examples. A microbatch has examples of similar length, and at least one."""

    tokens_max: int
    """Per microbatch, including padding unless the model packs the rows."""
    is_packed: bool = False

    def costs(self) -> list[int]:
        lengths: list[int] = (self.x != PADDING).sum(dim=1).tolist()
        return lengths

    def parts(self, size: int | None) -> Iterator[Batch]:
        lengths, order = (self.x != PADDING).sum(dim=1).sort(descending=True, stable=True)
        start = 0
        while start < len(order):
            length = int(lengths[start])
            count = self.tokens_max // length
            if self.is_packed:
                count = int((lengths[start:].cumsum(0) <= self.tokens_max).sum())
            rows = order[start : start + max(1, count)][:size]
            yield HostBatch(self.x[rows, :length], self.y[rows, :length])
            start += len(rows)


def tensors_of(batch: TokenBatch) -> tuple[Tensor, Tensor]:
    """Return the inputs and targets without copying them."""
    dtype = getattr(torch, batch.spec.dtype)
    shape = batch.spec.shape
    inputs = torch.frombuffer(batch.inputs, dtype=dtype).view(shape)
    return inputs, torch.frombuffer(batch.targets, dtype=dtype).view(shape)
