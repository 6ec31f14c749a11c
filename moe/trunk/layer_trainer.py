"""Builds the learner of a `transformers` trunk."""

from __future__ import annotations

import functools
from collections.abc import Sequence

from torch import nn

from murmura.moe.huggingface.layer import RemoteLayer
from murmura.moe.huggingface.model import build_trunk
from murmura.moe.huggingface.overlap import Overlap
from murmura.moe.planning.forecast import trunk_activations
from murmura.moe.trunk.layer import LayerStats
from murmura.moe.trunk.layer_client import LayerClient
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.inputs.data.sequences import RunText
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.sample import Sample
from murmura.swarm.training.learner.task import TextTask


class LayerTrainer:
    """Implements `moe.trunk.training.Trainer`. `spare_bytes` is the host memory for activations."""

    steps_failed = 0

    def __init__(self, run: RunSpec, client: LayerClient, spare_bytes: int | None) -> None:
        self._run = run
        self._client = client
        self._spare_bytes = spare_bytes
        self.layers: Sequence[LayerStats] = client.stats

    @property
    def waiting_for(self) -> str:
        return self._client.waiting_for

    def build_learner(self, text: RunText | None, *, salt: bytes, device: str) -> Learner:
        run = self._run
        task = _TrunkTask(run, text, self._client)
        batches = task.batches(0, salt=salt)
        learner = Learner(
            run, task, batches, seed=run.seed, device=device, spare_bytes=self._spare_bytes
        )
        in_flight = run.settings(MoeSpec).microbatches
        learner.workers = Overlap(in_flight, task.loss, lambda: learner.trained)
        return learner

    def leave(self) -> None:
        self._client.is_leaving = True


class _TrunkTask(TextTask):
    """Generates no samples, because every token would wait for the hosts of every layer."""

    def __init__(self, run: RunSpec, text: RunText | None, client: LayerClient) -> None:
        super().__init__(run, text)
        self._client = client

    def build(self, seed: int) -> nn.Module:
        model = self._run.model.require(HuggingFaceSpec)
        trunk = build_trunk(model, seed, functools.partial(RemoteLayer, self._client))
        trunk.activations = trunk_activations(model)
        return trunk

    def write(self, module: nn.Module) -> Sample | None:
        return None

    def write_taught(self, module: nn.Module) -> Sample | None:
        return None
