"""The steps that baselines share. Only their subprocess imports this module, as it needs torch."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from safetensors.torch import load_file
from torch import nn

from murmura.protocols.run import RunSpec
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Batches, Task

HELD_OUT: Final = 512
"""The validation sequences on which language models are compared."""


def with_training(run: RunSpec, **keys: Any) -> RunSpec:
    """Return the run with other values in its `[training]` table."""
    return replace(run, training=replace(run.training, **keys))


def exported_module(run: RunSpec, task: Task, model: Path) -> nn.Module:
    module = task.build(run.seed)
    module.load_state_dict(load_file(model), strict=True)
    return module


def trained_alone(run: RunSpec, task: Task, batches: Batches) -> Learner:
    """Train all steps of the run in this process."""
    learner = Learner(run, task, batches, seed=run.seed)
    for _ in range(run.training.steps):
        learner.train_batch()
    return learner
