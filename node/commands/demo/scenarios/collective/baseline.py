"""The baseline: one process that trains on as many samples."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from murmura.node.commands.demo.baseline import (
    HELD_OUT,
    exported_module,
    trained_alone,
    with_training,
)
from murmura.node.commands.demo.comparison_process import tell_doing
from murmura.node.commands.demo.scenarios.collective.plan import PEERS
from murmura.protocols.run import RunSpec
from murmura.swarm.training.learner.task import open_task


def compare(run: RunSpec, models: list[Path]) -> dict[str, Any]:
    tell_doing("testing the models of the swarm")
    run = with_training(run, batch=PEERS * run.training.batch, evaluation_samples=HELD_OUT)
    tested = validate(run, models)
    task = open_task(run)
    first, *others = map(load_file, models)
    before = task.build(run.seed)
    tell_doing("training in one process on as many samples, averaging every gradient")
    learner = trained_alone(run, task, task.batches(0, salt=b"one process"))
    return tested | {
        "loss_before": task.evaluate(before).loss,
        "loss": learner.evaluate().loss,
        "differ": max((_difference(first, other) for other in others), default=0.0),
        "parameters": learner.flat.numel(),
    }


def validate(run: RunSpec, models: list[Path]) -> dict[str, Any]:
    """Return only the models' validation losses."""
    torch.set_num_threads(2)
    run = with_training(run, evaluation_samples=HELD_OUT)
    task = open_task(run)
    return {"losses": [task.evaluate(exported_module(run, task, model)).loss for model in models]}


def _difference(one: dict[str, Tensor], other: dict[str, Tensor]) -> float:
    return max(float((tensor - other[name]).abs().max()) for name, tensor in one.items())
