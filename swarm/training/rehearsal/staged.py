"""Rehearsal at a stage of a pipeline, on rows that `layout` describes."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn

from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.huggingface.carried import CarriedReference
from murmura.swarm.inputs.huggingface.loss import example_losses
from murmura.swarm.training.rehearsal.divergence import mixed_losses, soft_labels
from murmura.swarm.training.rehearsal.layout import Layout


class RehearsingStage:
    """Computes the microbatches of a run that rehearses. Raises DataError.

    Args:
      module: a stage, already on its device.
    """

    def __init__(self, run: RunSpec, module: nn.Module) -> None:
        self._layout = Layout(run)
        self._module = module
        self._reference = CarriedReference(module)

    def forward(self, x: Tensor) -> Tensor:
        """Map tokens or activations to activations (B, T, width)."""
        if (sizes := self._layout.parts(x.size(1))) is None:
            y: Tensor = self._module(x)
            return y
        example, rehearsed, offset, _ = torch.split(x, sizes, dim=1)
        after, offset = self._reference.forward(rehearsed, offset)
        y = self._module(example).to(after.dtype)
        return torch.cat((y, after, offset, torch.zeros_like(y[:, :1])), dim=1)

    def losses(self, x: Tensor, targets: Tensor) -> Tensor:
        """Like `example_losses`. A sample's loss includes that of its conversation."""
        if (sizes := self._layout.parts(x.size(1))) is None:
            return example_losses(self._module, x, targets)
        example, rehearsed, offset, _ = torch.split(x, sizes, dim=1)
        taught, answers, *_ = torch.split(targets.cpu(), sizes, dim=1)
        drift = self._reference.compare(
            rehearsed,
            offset,
            predict=partial(soft_labels, targets=answers),
            loss=partial(
                mixed_losses, self._layout.spec, self._module, rehearsed, answers, taught=0
            ),
        )
        return example_losses(self._module, example, taught) + drift
