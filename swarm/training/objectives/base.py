"""What a training objective implements. All calls block, and may raise DataError.

Planning uses the objectives too, so they import torch only for a loss or a score.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from murmura.protocols.learning.answers import Answers, Earlier
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.corpus.split import Corpus, Sequences
from murmura.swarm.inputs.data.sequences import Batching, RunText, Sampler

if TYPE_CHECKING:
    from tokenizers import Tokenizer
    from torch import Tensor, nn

    from murmura.swarm.training.answers.subject import Subject


class TrainingRows(Protocol):
    def sampler(self, batching: Batching) -> Sampler: ...


class WholeLoss(Protocol):
    """The loss of a model that is not split."""

    def prepare(self, module: nn.Module | None) -> None:
        """Compute what would not fit beside a gradient. Without a module, invent it for a benchmark."""

    def attach(
        self, x: Tensor, y: Tensor, positions: Sequence[int], salt: bytes
    ) -> tuple[Tensor, Tensor]:
        """Add what the loss needs to the training samples at these positions of the salt's order."""

    def losses(self, module: nn.Module, x: Tensor, y: Tensor, /) -> Tensor:
        """Return the loss per row, (B,)."""


@dataclass(frozen=True, slots=True)
class RowLoss:
    """A `WholeLoss` that needs nothing but the rows."""

    losses: Callable[[nn.Module, Tensor, Tensor], Tensor]

    def prepare(self, module: nn.Module | None) -> None:
        pass

    def attach(
        self, x: Tensor, y: Tensor, positions: Sequence[int], salt: bytes
    ) -> tuple[Tensor, Tensor]:
        return x, y


class StageObjective(Protocol):
    """What a stage computes for a microbatch. Hosts, auditors and the reference run agree on it."""

    def forward(self, x: Tensor) -> Tensor:
        """Map tokens or activations to the next stage's input."""

    def losses(self, x: Tensor, targets: Tensor) -> Tensor:
        """Return the last stage's loss per row, (B,)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scoring:
    """What a tuned model is measured against."""

    corpus: Corpus
    tokenizer: Tokenizer
    untuned: Subject | None
    training_s: float
    """Whatever a verdict does not require gets a share of this time."""


class ObjectiveKind(ABC):
    def __init__(self, run: RunSpec) -> None:
        self.run = run

    @abstractmethod
    def rows(self, text: RunText) -> TrainingRows:
        """Return the rows that a whole model trains on."""

    @abstractmethod
    def staged_sampler(self, text: RunText, batching: Batching) -> Sampler:
        """Return a pipeline's microbatches, with room for all that its stages pass on."""

    @abstractmethod
    def has_staged_length(self, length: int) -> bool:
        """Tell whether a call to a stage may state this length; 0 stands for the context."""

    @abstractmethod
    def whole_loss(self) -> WholeLoss: ...

    @abstractmethod
    def stage(self, module: nn.Module) -> StageObjective:
        """The module must be on its device already."""

    def packed_stage(self, module: nn.Module, samples: int) -> StageObjective:
        """Like `stage`, for rows that pack this many samples. See `Objective.can_pack`."""
        raise NotImplementedError(f"{self.run.objective.description} has no packed rows")

    @abstractmethod
    def score(self, on: Scoring, model: Subject, *, step: int, deadline_s: float) -> Answers | None:
        """Return None if there are no rows to score."""

    @abstractmethod
    def compare(
        self, on: Scoring, chosen: Sequences, *, earlier: Subject, final: Subject, step: int
    ) -> Earlier | None:
        """Compare the checkpoint of `step` with the final model on these held-out rows."""
