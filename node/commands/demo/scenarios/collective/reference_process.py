"""The baseline: `python -m murmura.node.commands.demo.scenarios.collective.reference_process RUN MODEL...`.

Prints one JSON object per line: {"doing"} while it works, then the comparison.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Tensor

from murmura.node.commands.demo.baseline import (
    HELD_OUT,
    exported_module,
    trained_alone,
    with_training,
)
from murmura.node.commands.demo.comparison_process import tell
from murmura.node.commands.demo.scenarios.collective.plan import PEERS
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.training.learner.task import open_task


def main(run_file: Path, models: list[Path]) -> None:
    """Print progress and the comparison."""
    torch.set_num_threads(2)
    run = read_run_file(run_file)
    run = with_training(run, batch=PEERS * run.training.batch, evaluation_samples=HELD_OUT)
    task = open_task(run)
    tell({"doing": "testing the models of the swarm"})
    found = [load_file(model) for model in models]
    before = task.build(run.seed)
    losses = [task.evaluate(exported_module(run, task, model)).loss for model in models]
    tell({"doing": "training in one process on as many samples, averaging every gradient"})
    learner = trained_alone(run, task, task.batches(0, salt=b"one process"))
    tell(
        {
            "losses": losses,
            "loss_before": task.evaluate(before).loss,
            "loss": learner.evaluate().loss,
            "differ": max((_difference(found[0], other) for other in found[1:]), default=0.0),
            "parameters": learner.flat.numel(),
        }
    )


def _difference(one: dict[str, Tensor], other: dict[str, Tensor]) -> float:
    return max(float((tensor - other[name]).abs().max()) for name, tensor in one.items())


if __name__ == "__main__":
    _, run_path, *model_paths = sys.argv
    main(Path(run_path), [Path(path) for path in model_paths])
