"""A hosted torch module: flat parameters, an optimizer and a gradient accumulator.

- Only the compute thread uses it. It is unaware of peers, queues and IDs.
- Accumulation is atomic: gradients are computed separately, checked to be finite, and then added.
  Nothing is ever subtracted; to drop a gradient, reset the whole accumulator (`reset_gradient`).
- `version` is the number of optimizer steps applied. A snapshot has all the next step depends on.

It is used for pipeline stages, experts and whole models.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor, nn

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.run import OptimizerSpec
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.device import free_bytes
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.finite import largest, largest_of, require_finite
from murmura.swarm.runtime.hosting.flat import FlatLayout, zeros_like
from murmura.swarm.runtime.hosting.muon import FlatMuon
from murmura.swarm.runtime.hosting.optimizers import FlatAdamW, MakeOptimizer, optimizer_of
from murmura.swarm.runtime.hosting.progress import advance, watch_layers

PARAMETERS: Final = "parameters"
BUFFERS: Final = "buffers"
SCALARS: Final = "scalars"
STEP: Final = "step"
"""Snapshot keys are `parameters/<name>`, `<optimizer vector>/<name>`, `scalars/<optimizer scalar>`,
`buffers/<name>` and `step`.
"""
SECOND_MOMENT: Final = "exp_avg_sq"
GRADIENT_MAX: Final = 1e15
"""Largest accepted gradient element, since peers' inputs determine gradient size. It also bounds a
step's mean, so AdamW's float32 square stays finite, and 65,536 gradients can be summed.
"""


_LARGE_ELEMENTS: Final = 1 << 24
_RANGE_MIN: Final = 1e30
_RATE_MAX: Final = 1e15
_PARAMETER_MAX: Final = 1e20
"""Below this, gradients up to GRADIENT_MAX cannot overflow float32. Above it, steps keep a backup."""


class HostedModule:
    """A module and all its training state. Its parameters must share one floating-point dtype.

    Args:
      module: Ownership is transferred: its parameters become views of one vector.
      optimizer: A run file spec, or a factory of an optimizer for a flat vector.
      device: The compute device.
      spare_bytes: Host memory that nothing needs. A small share of it may keep the accumulator.
      apart: Keep parameters and optimizer on the CPU, with a compute copy on the device. Equal
        gradients then give bit-identical parameters on any device.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: OptimizerSpec | MakeOptimizer,
        *,
        device: str = "cpu",
        spare_bytes: int = 0,
        apart: bool = False,
    ) -> None:
        self.device = torch.device(device)
        self.module = module.to(self.device)
        self.version = 0
        self.counted = 0
        """Number of accumulated units: microbatches, requests or whatever the host counts."""
        self.layout = FlatLayout.of(self.module)
        self._computed = self.layout.adopt(
            self.module
        )  # (n,), the parameters that it computes with
        self.in_use = self._computed
        """The parameters (n,) that the module computes with at present; see `using`."""
        self.flat = self._computed.to("cpu", copy=True) if apart else self._computed  # (n,)
        named = dict(self.module.named_parameters())
        self.weights = [named[piece.name] for piece in self.layout.pieces]
        make = optimizer if callable(optimizer) else optimizer_of(optimizer, self.module)
        self._optimizer = make(self.flat, self.layout.decayed_elements)
        self._second_moments: dict[str, Tensor] = {}
        """Those that are not part of a vector (n,), under their snapshot keys."""
        self._unused: dict[str, Tensor] = {}
        """The remaining ones, which are always zero and take no memory."""
        if isinstance(self._optimizer, FlatMuon):
            zero = torch.zeros((), dtype=self.flat.dtype)
            for piece in self.layout.pieces:
                key = f"{SECOND_MOMENT}/{piece.name}"
                if (moment := self._optimizer.second_moments.get(piece.name)) is None:
                    self._unused[key] = zero.expand(piece.shape)
                else:
                    self._second_moments[key] = moment
        self._gradient: Tensor | None = None
        has_room = self._computed.is_cpu and self.flat.nbytes <= spool.spare_share(spare_bytes)
        self._frees_gradient = self.layout.elements >= _LARGE_ELEMENTS and not has_room
        """Without huge pages, touching new memory takes a quarter of a CPU's step."""
        self._shared_bound: Callable[[], float] | None = None
        """Set by `stepping_together`."""
        watch_layers(self.module)

    @functools.cached_property
    def scratch(self) -> Tensor:
        """A vector (n,) for the caller's own use, allocated on demand."""
        return torch.empty_like(self._computed)

    def fuse_optimizer(self) -> None:
        """Take faster steps, for parameters whose bits no other peer has to reproduce."""
        if isinstance(self._optimizer, FlatAdamW):
            self._optimizer.is_fused = True

    # --- the gradient ---

    def gradient(self) -> Tensor:
        """Return the accumulator itself, (n,). It is valid until the next reset or step."""
        if self._gradient is None:
            self._gradient = zeros_like(self._computed)
        return self._gradient

    @property
    def unallocated_bytes(self) -> int:
        """What the accumulator will take of the device's free memory."""
        return self.flat.nbytes if self._gradient is None else 0

    def free_bytes(self) -> int:
        """Return the device's free memory beside the accumulator."""
        return max(0, free_bytes(self.device) - self.unallocated_bytes)

    def reset_gradient(self) -> None:
        """Discard the accumulated gradient. A large accumulator is freed, unless memory is ample."""
        if self._frees_gradient:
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
        """Return the gradients for `inputs`, and accumulate the parameter gradient if all is finite.

        Args:
          y: An output of the module, with its graph.
          grad_y: The gradient of `y`, of the same shape.
          count: Increment of `counted`. 0 skips accumulation, which saves a third of the work.
        Raises:
          NonFiniteError: Nothing was accumulated.
        """
        wanted = [*(self.weights if count else []), *inputs]
        gradients = _gradients(y, wanted, grad_y)
        passed_on = gradients[len(gradients) - len(inputs) :]
        require_finite(y.detach(), *passed_on)
        if count:
            own = gradients[: len(self.weights)]
            _require_summable(own)
            self.accumulate(own)
            self.counted += count
        return passed_on

    def apply(self, gradient: Tensor, *, rate: float) -> None:
        """Take one optimizer step with an averaged, clipped gradient (n,), and reset the accumulator.

        Raises NonFiniteError if the result is not finite, leaving the state unchanged.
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
        """Set the parameters to (1 - share) * parameters + share * vector (n,), and return a copy.

        Counts as a step. Raises NonFiniteError if the vector is not finite.
        """
        require_finite(vector)
        with torch.no_grad():
            self.flat.lerp_(vector.to(self.flat), share)
        self._changed()
        self.version += 1
        return self.flat.detach().clone()

    def move(self, by: Tensor) -> None:
        """Add a vector (n,) to the parameters, as one step. Raises NonFiniteError if it is not finite."""
        require_finite(by)
        with torch.no_grad():
            self.flat += by.to(self.flat)
        self._changed()
        self.version += 1

    def _changed(self) -> None:
        """Make subsequent computations use the current parameters."""
        if self._computed is not self.flat:
            with torch.no_grad():
                self._computed.copy_(self.flat)

    def restart(self, parameters: Tensor) -> None:
        """Load parameters (n,) and zero the optimizer state. Only valid for run file optimizers."""
        with torch.no_grad():
            for held in self._optimizer_state():
                held.zero_()
            spool.copy_into(self.flat, parameters)
        self._changed()
        self.version = 0
        self.reset_gradient()

    def _optimizer_state(self) -> list[Tensor]:
        groups = self._optimizer.vectors(), self._optimizer.scalars(), self._second_moments
        return [held for group in groups for held in group.values()]

    def _may_overflow(self, rate: float) -> bool:
        """Return whether a step could overflow. Gradients are bounded, so only rate and parameters matter."""
        if torch.finfo(self.flat.dtype).max < _RANGE_MIN or not rate <= _RATE_MAX:
            return True
        bound = self._shared_bound() if self._shared_bound else largest(self.flat)
        return not bound <= _PARAMETER_MAX

    @staticmethod
    @contextmanager
    def stepping_together(modules: Collection[HostedModule]) -> Iterator[None]:
        """Let these modules of one device take at most one step each, with one wait for all."""
        bound = functools.cache(lambda: largest_of(module.flat for module in modules))
        try:
            for module in modules:
                module._shared_bound = bound
            yield
        finally:
            for module in modules:
                module._shared_bound = None

    def _apply_or_undo(self, gradient: Tensor, rate: float) -> None:
        held = [self.flat, *self._optimizer_state()]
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
        self.in_use = vector
        for weight, view in zip(self.weights, self.layout.views(vector).values(), strict=True):
            weight.data = view

    def parameters(self) -> dict[str, Tensor]:
        """Return a copy of the parameters under their names, on the CPU."""
        return self.layout.views(_on_host(self.flat))

    def state(self, *, compact: bool = False) -> dict[str, Tensor]:
        """Return everything that the next step depends on, as views that the next step changes.

        Args:
          compact: Omit the zeros that stand for the second moment of Muon's matrices. Peers of
            earlier releases expect them.
        """
        return self._named(Tensor.detach) | ({} if compact else self._unused)

    def snapshot(self, *, compact: bool = False) -> dict[str, Tensor]:
        """Return a copy of `state` on the CPU."""
        unused = {} if compact else {name: _on_host(zeros) for name, zeros in self._unused.items()}
        return self._named(_on_host) | unused

    def _named(self, take: Callable[[Tensor], Tensor]) -> dict[str, Tensor]:
        named: dict[str, Tensor] = {}
        for group, vector in self._vectors().items():
            views = self.layout.views(take(vector))
            named |= {f"{group}/{name}": view for name, view in views.items()}
        named |= {name: take(moment) for name, moment in self._second_moments.items()}
        named |= {name: take(scalar) for name, scalar in self._scalars().items()}
        named |= {f"{BUFFERS}/{name}": take(b) for name, b in self.module.named_buffers()}
        return named | {STEP: torch.tensor(self.version, dtype=torch.int64)}

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Atomically load a snapshot of the same module, compact or not.

        Older snapshots lack optimizer scalars, which default to zero. torch's scalars either approach
        zero (NAdam's product of momenta) or are corrected by the next step (ASGD's rate).
        """
        views = self.state(compact=True)
        if (scalars := self._scalars()) and not scalars.keys() & tensors.keys():
            tensors = {**tensors, **{name: torch.zeros_like(s) for name, s in scalars.items()}}
        expected = {name: (view.shape, view.dtype) for name, view in views.items()}
        given = {
            name: (t.shape, t.dtype) for name, t in tensors.items() if name not in self._unused
        }
        if expected != given:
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


def _gradients(y: Tensor, wanted: Sequence[Tensor], grad_y: Tensor) -> tuple[Tensor, ...]:
    """Return zeros for what `y` does not depend on, such as indices or an unused parameter."""
    if not (wanted and y.requires_grad):
        return tuple(torch.zeros_like(tensor) for tensor in wanted)
    gradients = torch.autograd.grad(y, wanted, grad_y, materialize_grads=True)
    return tuple(gradient.detach() for gradient in gradients)  # torch's zeros require gradients


def _on_host(tensor: Tensor) -> Tensor:
    advance()
    return tensor.detach().to("cpu", copy=True)


def _require_summable(gradients: Sequence[Tensor]) -> None:
    """Refuse gradients that could make the step's sum, or its squared norm, infinite."""
    if not largest_of(gradients) <= GRADIENT_MAX:  # true of NaN as well
        raise NonFiniteError("the gradient is not finite, or far larger than any honest one")
