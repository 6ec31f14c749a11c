"""A cache of forward activations, which saves the backward pass from recomputing them. Only the compute thread uses it."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True)
class _Forward:
    x: Tensor
    y: Tensor
    """The output, with its autograd graph."""
    size_bytes: int


class KeptForwards:
    """Keeps each forward pass that fits, until its backward pass runs or the parameters change.

    Args:
      spare_bytes: The size of the cache; 0 disables it.
    """

    def __init__(self, spare_bytes: int) -> None:
        self.spare_bytes = spare_bytes
        self.used_bytes = 0
        self._forwards: dict[Hashable, _Forward] = {}
        self._sizes: dict[int, int] = {}
        """Tokens -> measured bytes. Not proportional, because long inputs may be recomputed.
        On a GPU, that depends on the free room, so every pass is measured."""

    def has_room(self, x: Tensor) -> bool:
        """Return whether the activations of `x` fit in the cache, as far as their size is known."""
        return self.used_bytes + self._sizes.get(_tokens(x), 1) <= self.spare_bytes

    def add(self, key: Hashable, x: Tensor, compute: Callable[[Tensor], Tensor]) -> Tensor:
        """Return `compute(x)`, and cache its graph if it fits."""
        self._drop(key)
        if size := self._sizes.get(_tokens(x)):
            y = compute(x)
        else:
            measured = _Measured()
            with measured:
                y = compute(x)
            size = measured.size_bytes + y.nbytes
            if x.is_cpu:
                self._sizes[_tokens(x)] = size
        if self.used_bytes + size <= self.spare_bytes:
            self._forwards[key] = _Forward(x, y, size)
            self.used_bytes += size
        return y

    def take(self, key: Hashable, x: Tensor) -> tuple[Tensor, Tensor] | None:
        """Remove a cached forward pass and return its input and output, or None if there is none for exactly this input."""
        forward = self._drop(key)
        if forward is None or not torch.equal(forward.x.detach(), x):
            return None
        return forward.x, forward.y

    def clear(self) -> None:
        """Empty the cache, as when the parameters change."""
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
    """Measures the tensors that autograd saves within the block, excluding parameters."""

    def __init__(self) -> None:
        super().__init__(self._seen, lambda tensor: tensor)
        self._sizes: dict[int, int] = {}

    @property
    def size_bytes(self) -> int:
        return sum(self._sizes.values())

    def _seen(self, tensor: Tensor) -> Tensor:
        owner = tensor if tensor._base is None else tensor._base
        if type(owner) is Tensor:  # parameters and frozen weights are subclasses
            storage = owner.untyped_storage()
            self._sizes[storage.data_ptr()] = storage.nbytes()
        return tensor.detach()  # a saved output would otherwise keep its own graph alive
