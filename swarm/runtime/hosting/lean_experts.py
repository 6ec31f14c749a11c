"""A mixture's experts in 4 bytes per parameter: weights and Muon's momentum, both in bfloat16.

They have no gradient of their own, because the backward pass adds it straight to the momentum. So
there is no Nesterov term and no clipping, and a failed pass costs the momentum, but never a weight.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor, nn

from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.module import GRADIENT_MAX
from murmura.swarm.runtime.hosting.muon import STACK_ELEMENTS, orthogonalize, update_scale
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.hosting.rounding import Rounding

_MOMENTA: Final = "murmura_momenta"
"""The attribute of a module with such weights. It maps their names to their `Momentum`."""
_CPU_STACK_ELEMENTS: Final = 1 << 18
"""A CPU has no launches to save, so its temporaries can be smaller."""
_WEIGHT_MAX: Final = 1e30
_UPDATE_MAX: Final = 2.0
"""Bounds the elements of an orthogonalized matrix."""


@dataclass(slots=True)
class Momentum:
    """That of one stack of matrices."""

    values: Tensor
    """(experts, rows, columns)"""
    has_gradient: bool = False
    """Part of a gradient has been added since the last step."""
    is_open: bool = True

    def add_product(self, experts: Tensor, left: Tensor, right: Tensor) -> None:
        """Add `left @ right`, (count, rows, columns), for these distinct experts (count,)."""
        total = self.values.index_select(0, experts).to(left.dtype).baddbmm_(left, right)
        if self.is_open:
            self.has_gradient = True
            self.values.index_copy_(0, experts, total.to(self.values.dtype))


def momentum_of(owner: nn.Module, name: str) -> Momentum | None:
    """Return where the gradient of a module's weights belongs, if they are lean."""
    momenta: dict[str, Momentum] = getattr(owner, _MOMENTA, {})
    return momenta.get(name)


class LeanExperts:
    """Trains the parameters of a module that autograd does not. On the compute thread.

    Args:
      module: on its device. Those parameters are bfloat16 stacks, and its backward pass uses
        `momentum_of` for them.
    """

    def __init__(self, module: nn.Module, spec: MuonSpec) -> None:
        self._spec = spec
        self.weights = {n: p.detach() for n, p in module.named_parameters() if not p.requires_grad}
        self.momenta: dict[str, Momentum] = {}
        for name, weights in self.weights.items():
            self.momenta[name] = momentum = Momentum(torch.zeros_like(weights))
            path, _, attribute = name.rpartition(".")
            vars(module.get_submodule(path)).setdefault(_MOMENTA, {})[attribute] = momentum
            advance()
        largest = max(self.weights.values(), key=Tensor.numel)
        self.rounding = Rounding(largest.numel(), largest.device)

    def check(self, *, rate: float, step: int) -> None:
        """Raise NonFiniteError unless the next step is finite. It waits for the device once."""
        tensors = (*self.weights.values(), *(each.values for each in self.momenta.values()))
        ends = torch.stack([end for tensor in tensors for end in torch.aminmax(tensor)])
        weights, momenta = ends.float().abs().view(2, -1).tolist()
        scale = max(update_scale(each.shape[1:]) for each in self.weights.values())
        growth = 1.0 + rate * self._spec.weight_decay
        if not all(size * growth + rate * scale * _UPDATE_MAX <= _WEIGHT_MAX for size in weights):
            raise NonFiniteError(f"an optimizer step at a rate of {rate:.3g} overflows")
        if not all(size <= GRADIENT_MAX for size in momenta):  # false for NaN
            raise NonFiniteError("the gradient of the experts is not finite")
        # Members have different gradients, so their rounding errors average out.
        self.rounding.seed(f"{step} {momenta}")

    @torch.no_grad()
    def apply(self, *, rate: float) -> None:
        """Take a step that has passed `check`."""
        spec = self._spec
        for name, stack in self.weights.items():
            momentum = self.momenta[name]
            _, rows, columns = stack.shape
            at_once = _CPU_STACK_ELEMENTS if stack.is_cpu else STACK_ELEMENTS
            count = max(1, at_once // (rows * columns))
            for start in range(0, len(stack), count):
                weights = stack[start : start + count]
                matrices = momentum.values[start : start + count].float()
                updates = (
                    orthogonalize(matrices.mT).mT if rows > columns else orthogonalize(matrices)
                )
                moved = matrices.copy_(weights).mul_(1.0 - rate * spec.weight_decay)
                moved.sub_(updates, alpha=rate * update_scale((rows, columns)))
                self.rounding.write(weights, moved)
            momentum.values.mul_(spec.expert_momentum)
            momentum.has_gradient = False

    def discard_gradient(self) -> None:
        """Clear each momentum that has part of a gradient, which cannot be subtracted again."""
        for momentum in self.momenta.values():
            if momentum.has_gradient:
                momentum.values.zero_()
                momentum.has_gradient = False

    @contextmanager
    def ignoring_gradients(self) -> Iterator[None]:
        """In this block, backward passes do the same work, but change no momentum."""
        try:
            for momentum in self.momenta.values():
                momentum.is_open = False
            yield
        finally:
            for momentum in self.momenta.values():
                momentum.is_open = True
