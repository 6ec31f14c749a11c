"""Compares the swarm's model with the same run trained in one process. Imports no torch."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from murmura.node.commands.demo.comparison_process import compared
from murmura.node.commands.demo.screen import Screen


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The swarm's results and the baseline's. Losses are validation losses in nats per byte."""

    initial_loss: float
    final_loss: float
    """The swarm model's loss, computed by the same function and process as the others."""
    reference_loss: float
    parameter_difference: float
    """The largest relative norm of the difference over the parameter tensors."""
    reference_tokens_per_second: float
    parameters: int
    trained_on: dict[int, list[int]]
    """Step, counted from 1 -> the microbatches that the baseline trained on."""
    sample: str
    """Text from the swarm's model."""

    @property
    def relative_difference(self) -> float:
        return abs(self.final_loss - self.reference_loss) / self.reference_loss


def compare(run_file: Path, model: Path, screen: Screen | None = None) -> Comparison:
    """Train the run on all cores, and compare the exported model with the outcome. Raises NodeError."""
    result = compared("pipeline.baseline:compare", run_file, [model], screen)
    trained_on = {int(step): ids for step, ids in result.pop("trained_on").items()}
    return Comparison(trained_on=trained_on, **result)
