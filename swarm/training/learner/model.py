"""What a mode needs of a peer's own model, whether the daemon or a user's script trains it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Final, Protocol

from torch import Tensor

from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.training.learner.task import Batch, Batches, Evaluation


@dataclass(frozen=True, slots=True)
class TrainedBatch:
    """The result of one inner step."""

    loss: float
    """Mean over its samples, before the step."""
    finite: bool
    """Whether the loss and the gradient were finite. If not, the model is unchanged."""
    gradient_s: float = field(default=0.0, compare=False)
    """The time of its passes that is proportional to the batch size; 0 if unknown."""
    samples: int | None = None
    """Its size, if that may differ from the run's batch size."""
    cancelled: bool = False
    """See `Trained.cancelled`."""

    @property
    def batch_loss(self) -> float | None:
        """The loss even of a skipped step; None if it had no samples."""
        return self.loss if self.samples != 0 else None

    @property
    def measured_loss(self) -> float | None:
        return self.batch_loss if self.finite else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Correction:
    """What a mode adds to the gradient of an inner step. A script's steps are not corrected."""

    anchor: Tensor | None = None
    """The last averaged parameters (n,), toward which `data.fedprox` pulls."""
    adjust_gradient: Callable[[Tensor], None] | None = None
    """The outer method's hook, which changes the gradient (n,) in place."""


NO_CORRECTION: Final = Correction()


class Evaluator(Protocol):
    """Computes losses of any parameters (n,) on this peer's data. See `Learner`."""

    @property
    def batches(self) -> Batches: ...
    def batch_at(self, positions: Sequence[int]) -> Batch: ...
    def loss_on(self, vector: Tensor, batch: Batch) -> float: ...
    def score(self, vector: Tensor, batch: Batch) -> float: ...
    def training_score(self, vector: Tensor, batch: Batch) -> float: ...
    def sample_scores(self, vector: Tensor, samples: Sequence[Batch]) -> list[float]: ...
    def evaluate(self, *, writes: bool = False) -> Evaluation: ...
    def evaluate_on(self, vector: Tensor, *, writes: bool = False) -> Evaluation: ...


class LocalModel(Protocol):
    """A model with its optimizer. `Learner` documents the methods, which run on the compute thread."""

    halts: ClassVar[bool]
    """Whether the peer stops training after repeated divergence."""
    trained: int

    @property
    def evaluator(self) -> Evaluator | None:
        """None if only a script can compute the loss."""

    @property
    def flat(self) -> Tensor: ...
    @property
    def layout(self) -> FlatLayout: ...
    def named_parameters(self) -> Sequence[tuple[str, Tensor]]: ...
    def train_batch(self, correction: Correction = NO_CORRECTION) -> TrainedBatch: ...
    def train_samples(
        self,
        positions: Sequence[int],
        *,
        progress: float,
        scale: float,
        correction: Correction = NO_CORRECTION,
    ) -> TrainedBatch: ...
    def replace_parameters(self, vector: Tensor | None) -> None: ...
    def state(self) -> tuple[int, Mapping[str, Tensor]]: ...
    def snapshot(self) -> tuple[int, Mapping[str, Tensor]]: ...
    def load(self, tensors: Mapping[str, Tensor], *, trained: int) -> None: ...
