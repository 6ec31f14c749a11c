"""Forwards whose activations are kept, so that the backward need not compute them again. Used from the compute thread alone."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True)
class _Forward:
    x: Tensor
    y: Tensor
    """With its graph."""
    size_bytes: int


class KeptForwards:
    """As many as there is room for, until their backward comes or the parameters change.

    Args:
      room_bytes: for activations; 0 keeps none.
    """

    def __init__(self, room_bytes: int) -> None:
        self.room_bytes = room_bytes
        self.used_bytes = 0
        self._forwards: dict[Hashable, _Forward] = {}
        self._token_bytes = 0.0
        """Memory per token; known after the first forward."""

    def has_room(self, x: Tensor) -> bool:
        """Tell whether what a forward of `x` leaves behind fits."""
        return self.used_bytes + self._token_bytes * _tokens(x) <= self.room_bytes

    def add(self, key: Hashable, x: Tensor, compute: Callable[[Tensor], Tensor]) -> Tensor:
        """Return what `compute` makes of `x`, and keep its graph."""
        if self._token_bytes:
            y = compute(x)
        else:
            measured = _Measured()
            with measured:
                y = compute(x)
            self._token_bytes = measured.size_bytes / _tokens(x)
        self._drop(key)
        forward = self._forwards[key] = _Forward(x, y, int(self._token_bytes * _tokens(x)))
        self.used_bytes += forward.size_bytes
        return y

    def take(self, key: Hashable, x: Tensor) -> tuple[Tensor, Tensor] | None:
        """Return input and output of a forward, and forget it; None when there is none of this very input."""
        forward = self._drop(key)
        if forward is None or not torch.equal(forward.x.detach(), x):
            return None
        return forward.x, forward.y

    def clear(self) -> None:
        """The parameters have changed, or will."""
        self._forwards.clear()
        self.used_bytes = 0

    def _drop(self, key: Hashable) -> _Forward | None:
        forward = self._forwards.pop(key, None)
        if forward is not None:
            self.used_bytes -= forward.size_bytes
        return forward


def _tokens(x: Tensor) -> int:
    return x.shape[:2].numel()


class _Measured(torch.autograd.graph.saved_tensors_hooks):
    """Adds up what autograd keeps within the block; parameters, which are there anyway, do not count."""

    def __init__(self) -> None:
        super().__init__(self._seen, lambda tensor: tensor)
        self._sizes: dict[int, int] = {}

    @property
    def size_bytes(self) -> int:
        return sum(self._sizes.values())

    def _seen(self, tensor: Tensor) -> Tensor:
        if not isinstance(tensor, torch.nn.Parameter) and tensor._base is None:
            self._sizes[tensor.data_ptr()] = tensor.nbytes
        return tensor
