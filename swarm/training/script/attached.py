"""A script's parameters as a flat vector, which is copied on demand and written back.

parameters --copy--> one flat vector --average--> changes are written into the same parameters

This happens between two steps. A step without averaging needs no copy or device synchronization.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import ClassVar

import msgpack
import torch
from torch import Tensor

from murmura.protocols.learning.step_sizes import StepSize
from murmura.protocols.run import ScriptModelSpec
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.training.learner.model import NO_CORRECTION, Correction, TrainedBatch
from murmura.swarm.training.script.identity import Named
from murmura.swarm.training.script.tensors import LocalTensors


def named_parameters(optimizer: torch.optim.Optimizer) -> list[tuple[str, Tensor]]:
    """Return an optimizer's parameters with their names, or with indices if it has no names."""
    found: list[tuple[str, Tensor]] = []
    for group in optimizer.param_groups:
        names = group.get("param_names") or [None] * len(group["params"])
        for name, parameter in zip(names, group["params"], strict=True):
            found.append((name or f"parameter.{len(found)}", parameter))
    return found


def model_spec(optimizer: torch.optim.Optimizer) -> ScriptModelSpec:
    """Describe a script's model so that only scripts with the same one take part. Raises ValueError."""
    named = named_parameters(optimizer)
    dtypes = {parameter.dtype for _, parameter in named}
    if len(dtypes) != 1 or not dtypes <= {torch.float32, torch.float64}:
        raise ValueError(
            f"all parameters must be float32, or all float64; these are {', '.join(sorted(map(str, dtypes)))}"
        )
    told = [[name, list(p.shape), str(p.dtype)] for name, p in named]
    digest = hashlib.sha256(bytes(msgpack.packb(["murmura script model", told])))
    return ScriptModelSpec(
        kind="script",
        sha256=digest.hexdigest(),
        parameters=sum(parameter.numel() for _, parameter in named),
    )


class AttachedLearner:
    """The `LocalModel` of `murmura.attach`.

    Args:
      named: the trained tensors, in the order of the vector.
      dtype: the vector's dtype, the same at all peers whatever their parameters' dtypes.
      statistics: the names of running statistics. They are plainly averaged, because an outer step
        could make a variance negative.
      tensors: reads and writes the model's tensors; by default in this process alone.
      folder: keeps the vector, and the outer state that is derived from it, in files there.
    """

    halts: ClassVar[bool] = False
    evaluator = None

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named: Named,
        *,
        dtype: torch.dtype = torch.float32,
        statistics: Collection[str] = (),
        tensors: LocalTensors | None = None,
        folder: Path | None = None,
    ) -> None:
        self._tensors = tensors or LocalTensors(optimizer)
        self._named = list(named)
        self.layout = FlatLayout({name: tuple(p.shape) for name, p in named}, keeps_order=True)
        self.flat = spool.offloaded(self.layout.elements, dtype, folder)
        self.is_offloaded = folder is not None
        self.step_size = StepSize()
        self.statistics = statistics
        self.trained = 0
        self.loss = math.nan
        self.reward: float | None = None
        self.is_idle = False
        """The script has left, so a pending batch was never trained."""
        self.is_final = False
        """The script takes its model and optimizer as they are, so nothing is rolled back."""
        self.copy_in()

    def named_parameters(self) -> list[tuple[str, Tensor]]:
        return self._named

    def train_batch(self, correction: Correction = NO_CORRECTION) -> TrainedBatch:
        """Record a step that the script has taken."""
        self.trained += not self.is_idle
        return self._outcome()

    def train_samples(
        self,
        positions: Sequence[int],
        *,
        progress: float,
        scale: float,
        correction: Correction = NO_CORRECTION,
    ) -> TrainedBatch:
        """Record one step of a shared budget. The script chooses its own data and learning rate."""
        return self._outcome()

    def _outcome(self) -> TrainedBatch:
        if self.is_idle:
            return TrainedBatch(math.nan, finite=True, cancelled=True)
        return TrainedBatch(self.loss, finite=self._is_finite())

    @torch.no_grad()
    def replace_parameters(self, vector: Tensor | None) -> None:
        if self.is_final:
            return
        if vector is not None:
            self.flat.copy_(vector)
        self._tensors.reset_optimizer()

    def state(self) -> tuple[int, Mapping[str, Tensor]]:
        return self.trained, self.layout.views(self.flat)

    def snapshot(self) -> tuple[int, Mapping[str, Tensor]]:
        return self.trained, self.layout.views(spool.clone(self.flat, None))

    @torch.no_grad()
    def load(self, tensors: Mapping[str, Tensor], *, trained: int) -> None:
        self.layout.fill(self.flat, tensors)
        self.trained = trained

    @torch.no_grad()
    def copy_in(self) -> None:
        """Copy the parameters into the vector."""
        for (_, parameter), view in self._pairs():
            if (values := self._tensors.read(parameter)) is not None:
                view.copy_(values)

    @torch.no_grad()
    def write_back(self) -> None:
        """Copy the vector into the parameters."""
        for (_, parameter), view in self._pairs():
            self._tensors.write(parameter, view)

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
