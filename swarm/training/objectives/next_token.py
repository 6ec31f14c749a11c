"""Next-token prediction, scored by the answers that the model gives."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, cast

from murmura.protocols.learning.answers import Answers, Earlier
from murmura.protocols.learning.evidence import loss_change
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.corpus.packed import PackedSampler
from murmura.swarm.inputs.data.corpus.samplers import count_targets
from murmura.swarm.inputs.data.corpus.split import Sequences
from murmura.swarm.inputs.data.sequences import Batching, RunText, Sampler
from murmura.swarm.runtime.planning.watching import long_answer_seconds
from murmura.swarm.training.objectives.base import (
    ObjectiveKind,
    RowLoss,
    Scoring,
    StageObjective,
    TrainingRows,
    WholeLoss,
)

if TYPE_CHECKING:
    from torch import Tensor, nn

    from murmura.swarm.inputs.models.contract import StageModule
    from murmura.swarm.training.answers.subject import Subject


class NextTokenKind(ObjectiveKind):
    def rows(self, text: RunText) -> TrainingRows:
        return text

    def staged_sampler(self, text: RunText, batching: Batching) -> Sampler:
        examples = self.rows(text).sampler(batching)
        return PackedSampler(examples) if batching.is_packed else examples

    def has_staged_length(self, length: int) -> bool:
        return length <= (self.run.example_tokens_max if self.run.has_examples else 0)

    def whole_loss(self) -> WholeLoss:
        return RowLoss(partial(sequence_losses, self.run))

    def stage(self, module: nn.Module) -> StageObjective:
        return _NextTokenStage(self.run, module)

    def packed_stage(self, module: nn.Module, samples: int) -> StageObjective:
        from murmura.swarm.inputs.huggingface.packed_row import PackedStage

        return PackedStage(module, samples, self.run.model.context)

    def score(self, on: Scoring, model: Subject, *, step: int, deadline_s: float) -> Answers | None:
        from murmura.swarm.training.answers.sampled import sampled_answers

        assert self.run.data.chat is not None
        return sampled_answers(
            on.corpus,
            on.tokenizer,
            self.run.data.chat,
            before=on.untuned,
            after=model,
            are_facts=self.run.teaches_facts,
            step=step,
            deadline_s=deadline_s,
            long_answers_s=long_answer_seconds(on.training_s),
        )

    def compare(
        self, on: Scoring, chosen: Sequences, *, earlier: Subject, final: Subject, step: int
    ) -> Earlier | None:
        rows = list(map(on.corpus.read, chosen))
        readings = earlier.read(rows), final.read(rows)
        old, new = ([reading.nats for reading in each] for each in readings)
        exact, final_exact = (sum(bool(reading.is_exact) for reading in each) for each in readings)
        change = loss_change(old, new, sum(map(count_targets, rows)))
        if change is None:
            return None
        return Earlier(step=step, rows=len(rows), loss=change, has_fewer_right=exact < final_exact)


def sequence_losses(run: RunSpec, module: nn.Module, x: Tensor, targets: Tensor) -> Tensor:
    """Return a loss per row of text, (B,). Their mean over a step is the step's loss."""
    if run.has_examples:
        from murmura.swarm.inputs.huggingface.loss import example_losses

        return example_losses(module, x, targets)
    return cast("StageModule", module).loss(x, targets)


@dataclass(frozen=True, slots=True)
class _NextTokenStage:
    run: RunSpec
    module: nn.Module

    def forward(self, x: Tensor) -> Tensor:
        return cast("Tensor", self.module(x))

    def losses(self, x: Tensor, targets: Tensor) -> Tensor:
        return sequence_losses(self.run, self.module, x, targets)
