"""Next-token prediction with rehearsal, which keeps the model close to its base."""

from __future__ import annotations

from typing import TYPE_CHECKING

from murmura.swarm.inputs.data.sequences import Batching, RunText, Sampler
from murmura.swarm.training.objectives.base import (
    StageObjective,
    TrainingRows,
    WholeLoss,
)
from murmura.swarm.training.objectives.next_token import NextTokenKind
from murmura.swarm.training.rehearsal.layout import Layout
from murmura.swarm.training.rehearsal.staged_batches import RehearsingSampler
from murmura.swarm.training.rehearsal.variation import varied_examples

if TYPE_CHECKING:
    from torch import nn


class RehearsingKind(NextTokenKind):
    def rows(self, text: RunText) -> TrainingRows:
        return varied_examples(self.run, text) or text

    def staged_sampler(self, text: RunText, batching: Batching) -> Sampler:
        return RehearsingSampler(self.run, super().staged_sampler(text, batching), batching)

    def has_staged_length(self, length: int) -> bool:
        return bool(Layout(self.run).parts(length)) or super().has_staged_length(length)

    def whole_loss(self) -> WholeLoss:
        from murmura.swarm.training.rehearsal.whole import Rehearsal

        return Rehearsal(self.run)

    def stage(self, module: nn.Module) -> StageObjective:
        from murmura.swarm.training.rehearsal.staged import RehearsingStage

        return RehearsingStage(self.run, module)
