"""Rehearsal at a stage of a pipeline, where no node holds the whole base model.

Each stage computes a conversation with its tuned and its pretrained weights, and passes both results
on, as `layout` describes. Nothing is stored, so any replica can repeat any call.

The gradient is a difference of two similar predictions, which would amplify rounding. So that
honest replicas agree, conversations are computed in float32 on every device, and the base model's
activations travel as a difference from the tuned ones, which makes a codec's error common to both.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from murmura.protocols.run import RunSpec
from murmura.swarm.huggingface.loss import example_losses
from murmura.swarm.huggingface.untuned import Untuned, in_float32
from murmura.swarm.rehearsal.divergence import mixed_losses, soft_labels
from murmura.swarm.rehearsal.layout import Layout


class RehearsingStage:
    """Computes the microbatches of a run that rehearses. Raises DataError.

    Args:
      module: a stage, already on its device.
    """

    def __init__(self, run: RunSpec, module: nn.Module) -> None:
        self._layout = Layout(run)
        self._module = module
        self._untuned = Untuned(module)

    def forward(self, x: Tensor) -> Tensor:
        """Map tokens or activations to activations (B, T, width)."""
        if (sizes := self._layout.parts(x.size(1))) is None:
            y: Tensor = self._module(x)
            return y
        example, rehearsed, offset, _ = torch.split(x, sizes, dim=1)
        with in_float32(self._module):
            with self._untuned.model() as base:
                before = base(_base_input(rehearsed, offset))
            after = self._module(rehearsed)
        y = self._module(example).to(after.dtype)
        return torch.cat((y, after, before - after.detach(), torch.zeros_like(y[:, :1])), dim=1)

    def losses(self, x: Tensor, targets: Tensor) -> Tensor:
        """Like `example_losses`. A sample's loss includes that of its conversation."""
        if (sizes := self._layout.parts(x.size(1))) is None:
            return example_losses(self._module, x, targets)
        example, rehearsed, offset, _ = torch.split(x, sizes, dim=1)
        taught, answers, *_ = torch.split(targets.cpu(), sizes, dim=1)
        with in_float32(self._module):
            with self._untuned.model() as base:
                soft = soft_labels(base, _base_input(rehearsed, offset), answers)
            drift = mixed_losses(
                self._layout.spec, self._module, rehearsed, answers, soft, taught=0
            )
        return example_losses(self._module, example, taught) + drift


def _base_input(rehearsed: Tensor, offset: Tensor) -> Tensor:
    return rehearsed + offset if rehearsed.is_floating_point() else rehearsed
