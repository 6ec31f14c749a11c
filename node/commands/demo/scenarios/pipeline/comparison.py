"""Compares the swarm's model with the same run trained in one process.

`reference_process` does the computation in a subprocess, so this module imports no torch.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.demo.comparison_process import messages_of

_COMMAND: Final = (
    sys.executable,
    "-P",
    "-m",
    "murmura.node.commands.demo.scenarios.pipeline.reference_process",
)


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


def compare(
    run_file: Path, model: Path, log: Path, *, on_step: Callable[[int, float], None]
) -> Comparison:
    """Train the run in one process on all cores, and compare the exported model with the outcome.

    Args:
      log: takes what the process writes on stderr.
      on_step: called with the steps done and the last training loss.
    Raises:
      NodeError: the process failed.
    """
    result: dict[str, Any] = {}
    for message in messages_of([*_COMMAND, str(run_file), str(model)], log):
        if "step" in message:
            on_step(message["step"], message["loss"])
        else:
            result = message
    trained_on = {int(step): ids for step, ids in result.pop("trained_on").items()}
    return Comparison(trained_on=trained_on, **result)
