"""The baseline: all experts in one process, with one optimizer.

Each step combines the exact batches that the undisturbed swarm's trainers sampled, so it takes as
many steps as each of them.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from murmura.moe.trunk.model import build_local, mixtures
from murmura.node.commands.demo.baseline import (
    HELD_OUT,
    exported_module,
    trained_alone,
    with_training,
)
from murmura.node.commands.demo.comparison_process import tell_doing
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import ByteTransformerSpec, RunSpec
from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.training.learner.task import Batch, TextTask

RATES: Final = (1.2, 2.0, 3.0)
"""Multiples of the run's learning rate. The best one is the baseline."""


class LocalTask(TextTask):
    """The run's task with every expert in one process."""

    def build(self, seed: int) -> nn.Module:
        return build_local(
            self._run.model.require(ByteTransformerSpec), self._run.settings(MoeSpec), seed
        )

    def loss(self, module: nn.Module, batch: Batch) -> torch.Tensor:
        loss = super().loss(module, batch)
        if not module.training:
            return loss
        balance = torch.stack([mixture.balance for mixture in mixtures(module)]).sum()
        return loss + self._run.settings(MoeSpec).balance * balance

    def held_out(self, module: nn.Module) -> float:
        """Return the validation loss, without noise."""
        module.eval()
        try:
            return self.evaluate(module).loss
        finally:
            module.train()


def compare(run: RunSpec, models: list[Path], *, peers: list[str]) -> dict[str, Any]:
    torch.set_num_threads(1)  # an expert's matrices are too small for more
    run = with_training(run, evaluation_samples=HELD_OUT)
    task = LocalTask(run, open_text(run))
    tell_doing("testing the models of the swarm")
    found = [task.held_out(exported_module(run, task, model)) for model in models]
    by_rate = {}
    for factor in RATES:
        tell_doing(f"training in one process at {factor:g} times the rate")
        by_rate[factor] = _train(run, task, list(map(PeerID.from_text, peers)), factor)
    return {"losses": found, "by_rate": list(by_rate.items()), "loss": min(by_rate.values())}


def _train(run: RunSpec, task: LocalTask, peers: list[PeerID], factor: float) -> float:
    optimizer = run.optimizer
    faster = dataclasses.replace(
        run,
        optimizer=dataclasses.replace(
            optimizer, lr=factor * optimizer.lr, lr_min=factor * optimizer.lr_min
        ),
    )
    drawn = [task.batches(0, salt=bytes(peer)) for peer in peers]

    def batch(index: int) -> Batch:
        parts = [batches(index) for batches in drawn]
        return Batch(torch.cat([p.x for p in parts]), torch.cat([p.y for p in parts]))

    return task.held_out(trained_alone(faster, task, batch).hosted.module)
