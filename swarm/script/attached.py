"""A script's parameters as a flat vector, which is copied on demand and written back.

parameters --copy--> one flat vector --average--> changes are written into the same parameters

This happens between two steps. A step without averaging needs no copy or device synchronization.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import torch
from torch import Tensor

from murmura.swarm.script.identity import Named
from murmura.swarm.script.thread import VectorLearner, named_parameters


class AttachedLearner(VectorLearner):
    """The parameters of `murmura.attach`.

    Args:
      dtype: the vector's dtype, the same at all peers whatever their parameters' dtypes.
      statistics: the names of running statistics. They are plainly averaged, because an outer step
        could make a variance negative.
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
        """Copy the parameters into the vector."""
        for (_, parameter), view in self._pairs():
            view.copy_(parameter)

    @torch.no_grad()
    def write_back(self) -> None:
        """Copy the vector into the parameters. Unchanged ones are skipped, to keep their precision."""
        for (_, parameter), view in self._pairs():
            if not torch.equal(parameter.to(view.device, view.dtype), view):
                parameter.copy_(view)

    def _pairs(self) -> zip[tuple[tuple[str, Tensor], Tensor]]:
        return zip(self._named, self.layout.views(self.flat).values(), strict=True)

    def _is_finite(self) -> bool:
        """Defer the check to averaging, because it would synchronize with the device."""
        return True


class ScriptLearner(AttachedLearner):
    """The parameters of `murmura.Optimizer`, in the optimizer's order and dtype."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        named = named_parameters(optimizer)
        super().__init__(optimizer, named, dtype=named[0][1].dtype)

    @torch.no_grad()
    def _is_finite(self) -> bool:
        return math.isfinite(sum(parameter.sum() for _, parameter in self._named))
