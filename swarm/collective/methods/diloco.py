"""DiLoCo's outer optimizer: SGD with Nesterov momentum, as `torch.optim.SGD` computes it.

Source: DiLoCo (Douillard et al. 2023, arXiv:2311.08105, algorithm 1); with fragments and mixing,
Streaming DiLoCo (2025, arXiv:2501.18512, algorithm 2).
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.collective.methods.layout import Fragments as Fragments
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.exact import multiply_add
from murmura.swarm.runtime.hosting.finite import largest
from murmura.swarm.runtime.hosting.flat import zeros_like
from murmura.swarm.runtime.hosting.progress import advance

_SAFE_VALUE: Final = 1e20
_SAFE_FACTOR: Final = 1e5
"""A step multiplies a value by at most three factors, and float32 reaches 3e38."""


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
        read = self.fragments.read
        rate = 1.0 if last else rates.rate
        decay = rates.momentum

        def stepped(span: slice, *, in_place: bool = False) -> tuple[Tensor, Tensor]:
            momentum = ahead = block = mean[span]
            before = read(self.parameters, fragment, span)
            if decay:  # each further vector is new memory, which costs more than the sum
                momentum = read(self.momentum, fragment, span)
                momentum = torch.mul(momentum, decay, out=momentum if in_place else None).add_(
                    block
                )
                ahead = block if last else multiply_add(block, momentum, decay)  # Nesterov's
            if self._statistics is None:
                parameters = multiply_add(before, ahead, -rate, out=before if in_place else None)
            else:
                plain = read(self._statistics, fragment, span)
                parameters = torch.where(plain, before - block, multiply_add(before, ahead, -rate))
            spool.release(block)
            return parameters, momentum

        vectors = self.parameters, self.momentum
        if self._stays_finite(fragment, mean, rate, decay):
            self._write(fragment, vectors, functools.partial(stepped, in_place=True))
        else:
            self._update(fragment, vectors, stepped)

    def _stays_finite(self, fragment: int, mean: Vector, rate: float, decay: float) -> bool:
        """Tell whether bounds on the inputs rule out an overflow, which saves a trial step."""
        spans = self.fragments.spans(fragment)
        read = self.fragments.read
        if len(spans) == 1:
            return False  # a single block is computed only once anyway
        bound = _bound(mean[span] for span in spans) if isinstance(mean, Tensor) else mean.bound()
        if not (bound <= _SAFE_VALUE and max(abs(rate), abs(decay)) <= _SAFE_FACTOR):
            return False
        vectors = self.parameters, self.momentum
        return _bound(read(v, fragment, span) for v in vectors for span in spans) <= _SAFE_VALUE


def _bound(blocks: Iterable[Tensor]) -> float:
    """Return an upper bound of the absolute values, or NaN."""
    total = 0.0
    for block in blocks:
        total += largest(block)
        spool.release(block)
        advance()
    return total
