"""DPO on preference pairs, scored by how often the chosen answer is the likelier one."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from murmura.protocols.learning.answers import Answers, Earlier
from murmura.protocols.learning.evidence import loss_change
from murmura.swarm.inputs.data.corpus.packed import PackedSampler
from murmura.swarm.inputs.data.corpus.split import Sequences, as_corpus
from murmura.swarm.inputs.data.sequences import Batching, RunText, Sampler
from murmura.swarm.training.objectives.base import (
    ObjectiveKind,
    RowLoss,
    Scoring,
    StageObjective,
    TrainingRows,
    WholeLoss,
)
from murmura.swarm.training.preferences.rows import PairedExamples, StagedPairs

if TYPE_CHECKING:
    from torch import nn

    from murmura.swarm.training.answers.subject import Subject


class DpoKind(ObjectiveKind):
    def rows(self, text: RunText) -> TrainingRows:
        return PairedExamples(as_corpus(text))

    def staged_sampler(self, text: RunText, batching: Batching) -> Sampler:
        pairs = self.rows(text).sampler(batching)
        return StagedPairs(PackedSampler(pairs, sides=2) if batching.is_packed else pairs)

    def has_staged_length(self, length: int) -> bool:
        context = self.run.model.context
        positions, rest = divmod(length or context, self.run.objective.staged_parts)
        return not rest and positions <= context

    def whole_loss(self) -> WholeLoss:
        from murmura.swarm.training.preferences.loss import whole_losses

        return RowLoss(partial(whole_losses, self.run.training.beta))

    def stage(self, module: nn.Module) -> StageObjective:
        from murmura.swarm.training.preferences.staged import PreferenceStage

        return PreferenceStage(self.run, module)

    def packed_stage(self, module: nn.Module, samples: int) -> StageObjective:
        from murmura.swarm.training.preferences.staged import PackedPreferenceStage

        return PackedPreferenceStage(self.run, module, samples)

    def score(self, on: Scoring, model: Subject, *, step: int, deadline_s: float) -> Answers | None:
        from murmura.swarm.training.answers.pairs import sampled_pairs

        assert on.untuned is not None
        return sampled_pairs(
            on.corpus, before=on.untuned.read, after=model.read, step=step, deadline_s=deadline_s
        )

    def compare(
        self, on: Scoring, chosen: Sequences, *, earlier: Subject, final: Subject, step: int
    ) -> Earlier | None:
        from murmura.swarm.training.answers.pairs import leads_of, preference_losses

        assert on.untuned is not None
        pairs = list(map(on.corpus.read_pair, chosen))
        reference = leads_of(pairs, on.untuned.read)
        old, new = (
            preference_losses(self.run.training.beta, reference, leads_of(pairs, model.read))
            for model in (earlier, final)
        )
        change = loss_change(old, new, len(pairs))
        return Earlier(step=step, rows=len(pairs), loss=change) if change else None
