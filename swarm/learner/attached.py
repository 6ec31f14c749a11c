"""A model that stays the script's own: a copy of its parameters, made when a mode wants to look at them, and written back.

between two steps     a mode looks at the model        the script goes on
parameters  --copy--> one float32 vector  --averages--> what has changed is written into the same parameters

So a step at which nothing is averaged costs no copy, and no wait for the device.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import torch
from torch import Tensor

from murmura.swarm.learner.identity import Named
from murmura.swarm.learner.script import VectorLearner, named_parameters


class AttachedLearner(VectorLearner):
    """The parameters of `murmura.attach`.

    Args:
      dtype: of the vector, which all peers of a run have in common whatever dtypes their parameters have.
      statistics: names of those that are no parameters: an outer step could make a variance negative.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named: Named,
        *,
        dtype: torch.dtype = torch.float32,
        statistics: Collection[str] = (),
    ) -> None:
        elements = sum(parameter.numel() for _, parameter in named)
        super().__init__(optimizer, named, torch.empty(elements, dtype=dtype))
        self.statistics = statistics
        self.copy_in()

    @torch.no_grad()
    def copy_in(self) -> None:
        """Make the vector what the model is now."""
        for (_, parameter), view in self._pairs():
            view.copy_(parameter)

    @torch.no_grad()
    def write_back(self) -> None:
        """Make the model what the vector is now. Parameters that have not changed are left alone: those that are more exact
        than the vector would be rounded."""
        for (_, parameter), view in self._pairs():
            if not torch.equal(parameter.to(view.device, view.dtype), view):
                parameter.copy_(view)

    def _pairs(self) -> zip[tuple[tuple[str, Tensor], Tensor]]:
        return zip(self._named, self.layout.views(self.flat).values(), strict=True)

    def _is_finite(self) -> bool:
        """Seen when the model is averaged: looking at each step would wait for the device."""
        return True


class ScriptLearner(AttachedLearner):
    """The parameters of `murmura.Optimizer`, in the optimizer's order and dtype."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        named = named_parameters(optimizer)
        super().__init__(optimizer, named, dtype=named[0][1].dtype)

    @torch.no_grad()
    def _is_finite(self) -> bool:
        return math.isfinite(sum(parameter.sum() for _, parameter in self._named))
