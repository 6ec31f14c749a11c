"""Optimizers for a flat parameter vector: built-in AdamW and SGD, and compatible torch.optim ones.

The built-in ones are elementwise, so replicas stay bit-identical at any thread count, and their state
vectors can be snapshotted directly. torch's get the vector as their only parameter and are as fast.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeAlias, assert_never

import torch
from torch import Tensor

from murmura.protocols.run import AdamWSpec, OptimizerSpec, SgdSpec
from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.runtime.hosting.adamw import FlatAdamW as FlatAdamW
from murmura.swarm.runtime.hosting.adamw8 import FlatAdamW8
from murmura.swarm.runtime.hosting.flat import spans
from murmura.swarm.runtime.hosting.muon import FlatMuon
from murmura.swarm.runtime.hosting.torch_state import STEP, state_form


class FlatOptimizer(Protocol):
    """Updates one vector in place."""

    def apply(self, gradient: Tensor, *, rate: float, step: int) -> None:
        """Do one update.

        Args:
          gradient: (n,), of the parameters' dtype and device, already averaged and clipped.
          rate: the learning rate of this step.
          step: counted from 0.
        """
        ...

    def vectors(self) -> Mapping[str, Tensor]:
        """Return the live (n,) state vectors by name. Writing to them loads a state."""
        ...

    def scalars(self) -> Mapping[str, Tensor]:
        """Return its other state, such as counters and block scales, without copying it."""
        ...


MakeOptimizer: TypeAlias = Callable[[Tensor, int], FlatOptimizer]
"""(parameters (n,), number of leading elements with weight decay) -> optimizer."""


def optimizer_of(spec: OptimizerSpec, module: torch.nn.Module | None = None) -> MakeOptimizer:
    """Return a factory of the run file's optimizer. Muon needs the vector's module."""

    def make(parameters: Tensor, decayed_elements: int) -> FlatOptimizer:
        match spec:
            case AdamWSpec(state_bits=8):
                return FlatAdamW8(spec, parameters, decayed_elements=decayed_elements)
            case AdamWSpec():
                return FlatAdamW(spec, parameters, decayed_elements=decayed_elements)
            case SgdSpec():
                return FlatSgd(spec, parameters)
            case MuonSpec():
                if module is None:
                    raise ValueError("Muon needs the module, to find its matrices")
                return FlatMuon(spec, parameters, module)
            case _:
                assert_never(spec)

    return make


class FlatSgd:
    """Gradient descent with momentum (heavy ball): what torch.optim.SGD computes."""

    def __init__(self, spec: SgdSpec, parameters: Tensor) -> None:
        self._spec = spec
        self._parameters = parameters  # (n,), updated in place
        self.momentum = torch.zeros_like(parameters)  # (n,)

    def vectors(self) -> Mapping[str, Tensor]:
        return {"momentum": self.momentum}

    def scalars(self) -> Mapping[str, Tensor]:
        return {}

    @torch.no_grad()
    def apply(self, gradient: Tensor, *, rate: float, step: int) -> None:
        for span in spans(len(gradient)):
            parameters = self._parameters[span]
            momentum = self.momentum[span]
            decayed = gradient[span].add(parameters, alpha=self._spec.weight_decay)
            # As in torch, the momentum starts at the first gradient.
            momentum.mul_(self._spec.momentum if step else 0.0).add_(decayed)
            parameters.add_(momentum, alpha=-rate)


class TorchOptimizer:
    """Wraps torch.optim, e.g. `lambda vector, _: TorchOptimizer(vector, torch.optim.RMSprop, alpha=0.9)`.

    The initial state may depend on the first rate and gradient (Rprop, SGD) or be nonzero (Adagrad,
    NAdam), so torch creates it in the first step. Until then, zeros stand for uninitialized state.

    Raises ValueError, naming the optimizer, if it cannot train a flat vector.
    """

    def __init__(
        self, parameters: Tensor, kind: Callable[..., torch.optim.Optimizer], **options: Any
    ) -> None:
        self._parameter = torch.nn.Parameter(parameters)  # shares the memory
        self._parameter.data = parameters
        make = functools.partial(kind, **options)
        form = state_form(make, like=parameters)
        self._make = functools.partial(make, [self._parameter], lr=0.0)
        self._count = form.count
        self._vectors = {
            name: torch.zeros_like(parameters, dtype=dtype) for name, dtype in form.vectors.items()
        }
        self._scalars = form.scalars
        self._optimizer = self._make()
        self._next_step = -1
        """The expected next step. A different one means that a state was loaded or a step undone."""

    def vectors(self) -> Mapping[str, Tensor]:
        return self._vectors

    def scalars(self) -> Mapping[str, Tensor]:
        return self._scalars

    @torch.no_grad()
    def apply(self, gradient: Tensor, *, rate: float, step: int) -> None:
        begins = step != self._next_step and not self._has_begun()
        if begins:
            self._optimizer = self._make()
        elif step != self._next_step:
            self._optimizer.state[self._parameter] = self._state(step)
        self._next_step = -1  # in case torch raises
        for group in self._optimizer.param_groups:
            group["lr"] = rate
        self._parameter.grad = gradient
        self._optimizer.step()
        if begins:
            made = self._optimizer.state[self._parameter]
            for name, held in self._held().items():
                held.copy_(made[name])
            self._optimizer.state[self._parameter] = self._state(step + 1)
        self._next_step = step + 1

    def _held(self) -> Mapping[str, Tensor]:
        return {**self._vectors, **self._scalars}

    def _has_begun(self) -> bool:
        return any(bool(held.any()) for held in self._held().values())

    def _state(self, step: int) -> dict[str, Any]:
        """Return torch's optimizer state after `step` steps, backed by our memory."""
        if self._count is None:
            return dict(self._held())
        counted = torch.full_like(self._count, step) if isinstance(self._count, Tensor) else step
        return {**self._held(), STEP: counted}
