"""Any torch module as its host holds it: weights in one flat vector, an optimizer, and a gradient that is summed up.

Rules of this file:
- It is used from one thread, the compute thread. It knows nothing of peers, queues or ids.
- Counting is all or nothing: gradients are made apart, checked to be finite, and only then added. Nothing is ever
  subtracted; what must not count is discarded with the whole accumulator (`reset_gradient`).
- `version` is the number of optimizer steps applied; a snapshot has all that the next step depends on.

A stage of a pipeline is one use of it, an expert another, a whole model a third.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor, nn

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.run import OptimizerSpec
from murmura.swarm.hosting import spool
from murmura.swarm.hosting.errors import NonFiniteError
from murmura.swarm.hosting.finite import largest, largest_of, require_finite
from murmura.swarm.hosting.flat import FlatLayout, zeros_like
from murmura.swarm.hosting.optimizers import MakeOptimizer, optimizer_of
from murmura.swarm.hosting.progress import advance, watch_layers

PARAMETERS: Final = "parameters"
BUFFERS: Final = "buffers"
SCALARS: Final = "scalars"
STEP: Final = "step"
"""Names in a snapshot: `parameters/<name>`, `<vector of the optimizer>/<name>`, `scalars/<number of the optimizer>`,
`buffers/<name>`, and `step`."""
GRADIENT_MAX: Final = 1e15
"""Largest element of one gradient that is counted. The mean over a step is no larger, so its square, which AdamW keeps in
float32, is finite; and 65,536 of them can be summed. What peers send decides how large gradients are."""


_LARGE_ELEMENTS: Final = 1 << 24
_RANGE_MIN: Final = 1e30
_RATE_MAX: Final = 1e15
_PARAMETER_MAX: Final = 1e20
"""With gradients up to GRADIENT_MAX no step from here leaves float32; beyond, a copy is kept until the step is seen to be good."""


class HostedModule:
    """A module with everything that a training step changes. Its parameters must be of one floating dtype.

    Args:
      module: taken over: its parameters become views of one vector.
      optimizer: a spec of the run file, or a function that makes any other one for a flat vector.
      device: where it computes.
      apart: parameters and optimizer are on the processor, and the device has a copy to compute with. Then equal gradients give
        equal parameters, bit by bit, whatever the device.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: OptimizerSpec | MakeOptimizer,
        *,
        device: str = "cpu",
        apart: bool = False,
    ) -> None:
        self.device = torch.device(device)
        self.module = module.to(self.device)
        self.version = 0
        self.counted = 0
        """What was summed up in the gradient: microbatches, requests, or whatever the host counts."""
        self.layout = FlatLayout.of(self.module)
        self._computed = self.layout.adopt(
            self.module
        )  # (n,), the parameters that it computes with
        self.flat = self._computed.to("cpu", copy=True) if apart else self._computed  # (n,)
        named = dict(self.module.named_parameters())
        self.weights = [named[piece.name] for piece in self.layout.pieces]
        make = optimizer if callable(optimizer) else optimizer_of(optimizer, self.module)
        self._optimizer = make(self.flat, self.layout.decayed_elements)
        self._gradient: Tensor | None = None
        watch_layers(self.module)

    @functools.cached_property
    def scratch(self) -> Tensor:
        """A vector (n,) for the caller's own use, allocated on demand."""
        return torch.empty_like(self._computed)

    # --- the gradient ---

    def gradient(self) -> Tensor:
        """Return the accumulator itself, (n,). It is valid until the next reset or step."""
        if self._gradient is None:
            self._gradient = zeros_like(self._computed)
        return self._gradient

    def reset_gradient(self) -> None:
        """Discard the accumulated gradient. A large accumulator is freed until it is needed again."""
        if self.layout.elements >= _LARGE_ELEMENTS:
            self._gradient = None
            self.module.zero_grad()
        elif self._gradient is not None:
            self._gradient.zero_()
        self.counted = 0

    def accumulate(self, gradients: Sequence[Tensor]) -> None:
        """Add gradients, in the order of `weights`, to the sum without checking them."""
        total = self.gradient()
        for piece, gradient in zip(self.layout.pieces, gradients, strict=True):
            total[piece.start : piece.end].view(piece.shape).add_(gradient)

    def backpropagate(self, loss: Tensor) -> None:
        """Add the gradient of a loss to the sum, in place and unchecked. Reset it after an error."""
        if self.weights[0].grad is None:
            views = self.layout.views(self.gradient()).values()
            for weight, view in zip(self.weights, views, strict=True):
                weight.grad = view
        torch.autograd.backward(loss, inputs=self.weights)

    def differentiate(
        self, y: Tensor, grad_y: Tensor, inputs: Sequence[Tensor], *, count: int
    ) -> tuple[Tensor, ...]:
        """Return the gradients for `inputs`, and add the parameters' gradient to the sum if all of it is finite.

        Args:
          y: an output of the module, with its graph.
          grad_y: the gradient for it, of the same shape.
          count: by how much `counted` grows; 0 adds nothing, and saves a third of the work.
        Raises:
          NonFiniteError: nothing was added then.
        """
        wanted = [*(self.weights if count else []), *inputs]
        gradients = torch.autograd.grad(y, wanted, grad_y) if wanted else ()
        passed_on = gradients[len(gradients) - len(inputs) :]
        require_finite(y.detach(), *passed_on)
        if count:
            own = gradients[: len(self.weights)]
            _require_summable(own)
            self.accumulate(own)
            self.counted += count
        return passed_on

    def apply(self, gradient: Tensor, *, rate: float) -> None:
        """Do one optimizer step with a gradient (n,), already averaged and clipped, and forget what was counted.

        Raises NonFiniteError when the outcome is not finite; then everything is as it was before.
        """
        if gradient.shape != self.flat.shape:
            raise LocalProtocolError(
                f"a gradient of {gradient.numel()} elements for {self.flat.numel()} parameters"
            )
        gradient = gradient.to(self.flat)
        if self._may_overflow(rate):
            self._apply_or_undo(gradient, rate)
        else:
            self._optimizer.apply(gradient, rate=rate, step=self.version)
        self._changed()
        self.version += 1
        self.reset_gradient()

    def blend(self, vector: Tensor, *, share: float) -> Tensor:
        """Replace the parameters by (1 - share) of their own and `share` of a vector (n,); return a copy of the outcome, (n,).

        Counts as a step. Raises NonFiniteError when the vector is not finite.
        """
        require_finite(vector)
        with torch.no_grad():
            self.flat.lerp_(vector.to(self.flat), share)
        self._changed()
        self.version += 1
        return self.flat.detach().clone()

    def move(self, by: Tensor) -> None:
        """Add a vector (n,) to the parameters. Counts as a step. Raises NonFiniteError when it is not finite."""
        require_finite(by)
        with torch.no_grad():
            self.flat += by.to(self.flat)
        self._changed()
        self.version += 1

    def _changed(self) -> None:
        """Compute with the parameters as they are now."""
        if self._computed is not self.flat:
            with torch.no_grad():
                self._computed.copy_(self.flat)

    def restart(self, parameters: Tensor) -> None:
        """Go on from these parameters (n,) with an optimizer that knows nothing. For those of run files, whose state begins at zero."""
        with torch.no_grad():
            for held in (*self._optimizer.vectors().values(), *self._optimizer.scalars().values()):
                held.zero_()
            spool.copy_into(self.flat, parameters)
        self._changed()
        self.version = 0
        self.reset_gradient()

    def _may_overflow(self, rate: float) -> bool:
        """Tell whether a step could end in infinities. Gradients are bounded, so only the rate or the parameters can do that."""
        tiny_range = torch.finfo(self.flat.dtype).max < _RANGE_MIN
        return tiny_range or not (rate <= _RATE_MAX and largest(self.flat) <= _PARAMETER_MAX)

    def _apply_or_undo(self, gradient: Tensor, rate: float) -> None:
        held = [*self._vectors().values(), *self._optimizer.scalars().values()]
        before = [tensor.clone() for tensor in held]
        try:
            self._optimizer.apply(gradient, rate=rate, step=self.version)
            require_finite(*held)
        except (NonFiniteError, RuntimeError, OverflowError, ValueError) as error:
            for tensor, was in zip(held, before, strict=True):
                tensor.copy_(was)
            raise NonFiniteError(f"an optimizer step at a rate of {rate:.3g} overflows") from error

    # --- state ---

    @contextmanager
    def using(self, vector: Tensor) -> Iterator[None]:
        """Compute with other parameters (n,) in this block, without a second copy on the device."""
        own = self._computed
        if (vector.device, vector.dtype) == (own.device, own.dtype):
            try:
                self._point_at(vector)
                yield
            finally:
                self._point_at(own)
        else:
            saved = _on_host(own)
            try:
                own.copy_(vector.detach())
                yield
            finally:
                own.copy_(saved)

    def _point_at(self, vector: Tensor) -> None:
        for weight, view in zip(self.weights, self.layout.views(vector).values(), strict=True):
            weight.data = view

    def parameters(self) -> dict[str, Tensor]:
        """Return a copy of the parameters under their names, on the CPU."""
        return self.layout.views(_on_host(self.flat))

    def state(self) -> dict[str, Tensor]:
        """Return everything that the next step depends on, as views that the next step changes."""
        return self._named(Tensor.detach)

    def snapshot(self) -> dict[str, Tensor]:
        """Return a copy of `state` on the CPU."""
        return self._named(_on_host)

    def _named(self, take: Callable[[Tensor], Tensor]) -> dict[str, Tensor]:
        named: dict[str, Tensor] = {}
        for group, vector in self._vectors().items():
            views = self.layout.views(take(vector))
            named |= {f"{group}/{name}": view for name, view in views.items()}
        named |= {name: take(scalar) for name, scalar in self._scalars().items()}
        named |= {f"{BUFFERS}/{name}": take(b) for name, b in self.module.named_buffers()}
        return named | {STEP: torch.tensor(self.version, dtype=torch.int64)}

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Continue from a snapshot of the same module. It is taken whole or not at all.

        Snapshots from before an optimizer's single numbers were kept have none of them. Zero is what each of torch's comes close
        to with time (the product of NAdam's momenta), or what its next step puts right (the rate of ASGD).
        """
        views = self.state()
        if (scalars := self._scalars()) and not scalars.keys() & tensors.keys():
            tensors = {**tensors, **{name: torch.zeros_like(s) for name, s in scalars.items()}}
        expected = {name: (view.shape, view.dtype) for name, view in views.items()}
        if expected != {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}:
            raise LocalProtocolError(
                "the snapshot does not match this module: its names, shapes or dtypes differ"
            )
        with torch.no_grad():
            for name, view in views.items():
                spool.copy_into(view, tensors[name])
        self._changed()
        self.version = int(tensors[STEP])
        self.reset_gradient()

    def _scalars(self) -> dict[str, Tensor]:
        return {f"{SCALARS}/{name}": held for name, held in self._optimizer.scalars().items()}

    def _vectors(self) -> dict[str, Tensor]:
        return {PARAMETERS: self.flat, **self._optimizer.vectors()}


def _on_host(tensor: Tensor) -> Tensor:
    advance()
    return tensor.detach().to("cpu", copy=True)


def _require_summable(gradients: Sequence[Tensor]) -> None:
    """Refuse gradients that could make the step's sum, or its squared norm, infinite."""
    if not largest_of(gradients) <= GRADIENT_MAX:  # true of NaN as well
        raise NonFiniteError("the gradient is not finite, or far larger than any honest one")
