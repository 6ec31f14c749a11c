"""The inner loop: how a peer takes its local steps. All methods run on the compute thread."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from murmura.swarm.collective.replica.history import History
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.training.learner.model import NO_CORRECTION, Correction, LocalModel, TrainedBatch
from murmura.swarm.training.learner.perturbation import Perturbation


@dataclass(frozen=True, slots=True)
class Base:
    """An outer state from which local steps start."""

    lineage_hash: bytes
    version: int
    parameters: Tensor
    """(n,) float32, read-only."""


class InnerLoop:
    """Steps of the model's own optimizer, whose state lasts across rounds, as in DiLoCo."""

    keeps_progress = True
    """Whether local steps outlast an adoption, and so are worth a checkpoint."""

    def __init__(self, learner: LocalModel) -> None:
        self._model = learner

    def train(self, step: int, base: Base, correction: Correction = NO_CORRECTION) -> TrainedBatch:
        self._model.trained = step
        return self._model.train_batch(correction)

    def restart(self, base: Base) -> None:
        """Called when the local parameters have been set from the outer ones."""

    def measurements(self) -> Tensor | None:
        """Return what to send in place of an outer gradient, if the steps produce none."""
        return None

    def update_of(self, mean: Vector, before: History, after: History) -> Vector | Perturbation:
        """Return what a round's result subtracts from the outer parameters. On any thread."""
        return mean

    def applied(self, history: History) -> None:
        """Called after each outer step."""

    def shared(self) -> dict[str, bytes]:
        """Return records of a fixed size that are checkpointed and fetched with the outer state."""
        return {}

    def recall(self, records: Mapping[str, Any]) -> None:
        """Restore what `shared` returned."""
