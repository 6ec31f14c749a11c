"""DPO at a stage of a pipeline. A row has a pair, and then the reference's offsets from it."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn

from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.huggingface.carried import CarriedReference
from murmura.swarm.inputs.huggingface.loss import mean_weights, summed_losses
from murmura.swarm.inputs.huggingface.packed_row import PackedRow, row_by_row
from murmura.swarm.training.preferences.loss import apart, pair_losses, together, weighted_losses


class PreferenceStage:
    """Computes the microbatches of a run that teaches preferences.

    Args:
      module: a stage, already on its device.
    """

    def __init__(self, run: RunSpec, module: nn.Module) -> None:
        self._beta = run.training.beta
        self._module = module
        self._reference = CarriedReference(module)

    def forward(self, x: Tensor) -> Tensor:
        """Map tokens or activations to activations (B, T, width)."""
        pairs, offset = x.chunk(2, dim=1)
        y, offset = self._reference.forward(apart(pairs), apart(offset))
        return torch.cat((together(y), together(offset)), dim=1)

    def losses(self, x: Tensor, targets: Tensor) -> Tensor:
        """Like `example_losses`."""
        pairs, offset = x.chunk(2, dim=1)
        answers, _ = targets.cpu().chunk(2, dim=1)
        return self._reference.compare(
            pairs,
            offset,
            predict=lambda model, x: summed_losses(model, apart(x), apart(answers))[0],
            loss=lambda before: pair_losses(self._beta, self._module, pairs, answers, before),
        )


class PackedPreferenceStage:
    """Like `PreferenceStage`, where the first half of a row packs this many pairs."""

    def __init__(self, run: RunSpec, module: nn.Module, pairs: int) -> None:
        self._beta = run.training.beta
        self._module = module
        self._reference = CarriedReference(module)
        self._layout = partial(
            PackedRow, module, conversations=2 * pairs, context=run.model.context
        )

    def forward(self, x: Tensor) -> Tensor:
        return row_by_row(self._forward, x)

    def losses(self, x: Tensor, targets: Tensor) -> Tensor:
        return row_by_row(self._loss, x, targets.cpu())

    def _forward(self, x: Tensor) -> Tensor:
        pairs, offset = x.chunk(2, dim=1)
        compute = self._layout(pairs).activations
        return torch.cat(self._reference.forward(pairs, offset, compute), dim=1)

    def _loss(self, x: Tensor, targets: Tensor) -> Tensor:
        pairs, offset = x.chunk(2, dim=1)
        answers, _ = targets.chunk(2, dim=1)
        row = self._layout(pairs)
        is_pair = (row.labels(answers) >= 0).any(dim=1).view(2, -1).any(dim=0)
        weights = is_pair / mean_weights(answers)

        def loss(before: Tensor) -> Tensor:
            after, router = row.summed_losses(self._module, pairs, answers)
            return weighted_losses(self._beta, before - after, router, weights).mean(
                0, keepdim=True
            )

        def predict(model: nn.Module, x: Tensor) -> Tensor:
            return row.summed_losses(model, x, answers)[0]

        return self._reference.compare(pairs, offset, predict=predict, loss=loss)
