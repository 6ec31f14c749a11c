"""DiLoCo's outer optimizer: SGD with Nesterov momentum, as `torch.optim.SGD` computes it.

Source: DiLoCo (Douillard et al. 2023, arXiv:2311.08105, algorithm 1); with fragments and mixing,
Streaming DiLoCo (2025, arXiv:2501.18512, algorithm 2).
"""

from __future__ import annotations

import torch
from torch import Tensor

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.averaging.encoded import Vector
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.collective.methods.layout import Fragments as Fragments
from murmura.swarm.hosting import spool
from murmura.swarm.hosting.exact import multiply_add
from murmura.swarm.hosting.flat import zeros_like


class Outer(OuterMethod):
    def __init__(self, spec: CollectiveSpec, fragments: Fragments, parameters: Tensor) -> None:
        super().__init__(spec, fragments, parameters)
        self.momentum = zeros_like(self.parameters)  # (n,)

    def vectors(self) -> dict[str, Tensor]:
        return super().vectors() | {"momentum": self.momentum}

    @torch.no_grad()
    def step(
        self, fragment: int, mean: Vector, *, last: bool = False, rates: OuterRates | None = None
    ) -> None:
        """The last round takes the plain mean, because no later one could correct an overshoot."""
        rates = rates or OuterRates(self._spec.outer_rate, self._spec.outer_momentum)
        read, rate, decay = self.fragments.read, 1.0 if last else rates.rate, rates.momentum

        def stepped(span: slice) -> tuple[Tensor, Tensor]:
            momentum = ahead = block = mean[span]
            if decay:  # each further vector is new memory, which costs more than the sum
                momentum = read(self.momentum, fragment, span).mul(decay).add_(block)
                ahead = block if last else multiply_add(block, momentum, decay)  # Nesterov's
            before = read(self.parameters, fragment, span)
            parameters = multiply_add(before, ahead, -rate)
            if self._statistics is not None:
                plain = read(self._statistics, fragment, span)
                parameters = torch.where(plain, before - block, parameters)
            spool.release(block)
            return parameters, momentum

        self._update(fragment, (self.parameters, self.momentum), stepped)
