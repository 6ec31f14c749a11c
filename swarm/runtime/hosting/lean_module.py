"""A mixture with lean experts, which looks like one float32 model to everything that shares it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final, TypeAlias, cast

import torch
from torch import Tensor

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.lean_experts import LeanExperts
from murmura.swarm.runtime.hosting.mixed_vector import MixedVector
from murmura.swarm.runtime.hosting.module import PARAMETERS, HostedModule

_MOMENTUM: Final = "exp_avg"


class LeanModule:
    """Extends the methods of `HostedModule` that concern all parameters to the experts.

    Args:
      trunk: hosts the whole module, but has only the other parameters in its vector.
    """

    def __init__(self, trunk: HostedModule, spec: MuonSpec) -> None:
        self._trunk = trunk
        self.module = trunk.module
        self.device = trunk.device
        self.experts = LeanExperts(trunk.module, spec)
        self._tensors = trunk.layout.views(trunk.flat) | self.experts.weights
        self.layout = FlatLayout({name: tuple(t.shape) for name, t in self._tensors.items()})
        """The same as in float32."""
        self._vector = MixedVector(self.layout, self._tensors, self.experts.rounding)
        self.flat = self.in_use = cast("Tensor", self._vector)
        """It supports only slices and `spool.clone`."""

    def reset_gradient(self) -> None:
        self._trunk.reset_gradient()
        self.experts.discard_gradient()

    def apply(self, gradient: Tensor, *, rate: float) -> None:
        """Take a step, given the trunk's gradient. On NonFiniteError no weight has changed."""
        self.experts.check(rate=rate, step=self._trunk.version)
        self._trunk.apply(gradient, rate=rate)
        self.experts.apply(rate=rate)

    @torch.no_grad()
    def restart(self, parameters: Tensor) -> None:
        if parameters is not self.flat:
            self._vector.load(parameters)
        self._trunk.restart(self._trunk.flat)
        for momentum in self.experts.momenta.values():
            momentum.values.zero_()

    @contextmanager
    def using(self, vector: Tensor) -> Iterator[None]:
        """Compute with the nearest values to other parameters (n,). Its own wait on the host."""
        if vector is self.flat:
            yield
            return
        saved = {name: spool.staged(tensor) for name, tensor in self._tensors.items()}
        try:
            self._vector.load(vector)
            yield
        finally:
            for name, tensor in self._tensors.items():
                spool.copy_into(tensor, saved.pop(name))

    def state(self, *, compact: bool = False) -> dict[str, Tensor]:
        return self._trunk.state(compact=compact) | self._expert_state()

    def snapshot(self, *, compact: bool = False) -> dict[str, Tensor]:
        experts = {name: spool.staged(tensor) for name, tensor in self._expert_state().items()}
        return self._trunk.snapshot(compact=compact) | experts

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        views = self._expert_state()
        given = {name: (t.shape, t.dtype) for name, t in tensors.items() if name in views}
        if given != {name: (view.shape, view.dtype) for name, view in views.items()}:
            raise LocalProtocolError("the snapshot does not have this module's 16-bit experts")
        self._trunk.load({name: t for name, t in tensors.items() if name not in views})
        for name, view in views.items():
            spool.copy_into(view, tensors[name])

    def _expert_state(self) -> dict[str, Tensor]:
        experts = self.experts
        state = {f"{PARAMETERS}/{name}": weights for name, weights in experts.weights.items()}
        return state | {f"{_MOMENTUM}/{n}": each.values for n, each in experts.momenta.items()}


WholeModule: TypeAlias = HostedModule | LeanModule
"""What holds all trained parameters of a model."""
