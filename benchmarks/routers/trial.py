"""One training run with the product's learner, layer and gate, on experts in the same process."""

from __future__ import annotations

import random
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from benchmarks.moe.clock import Clock
from benchmarks.moe.network import EmulatedExperts, Weather
from murmura.moe.calls.network import Answered
from murmura.moe.calls.server import build_expert
from murmura.moe.trunk.model import build_feed_forward, mixtures
from murmura.moe.trunk.task import MoeTask
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.run import ByteTransformerSpec, RunSpec
from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.runtime.hosting.schedule import learning_rate
from murmura.swarm.training.learner.learner import Learner


@dataclass(frozen=True, slots=True)
class Outcome:
    """Loads are measured on the validation text and averaged over layers; traffic, in training."""

    loss: float
    load_max: float
    """The busiest expert's rows over the mean; 1 is even."""
    load_cv: float
    """Standard deviation of the experts' rows over their mean; 0 is even."""
    forward_rows: float
    """Per token and layer."""
    backward_rows: float
    forward_calls: float
    """Per step and layer."""


@dataclass(slots=True)
class _CountedExperts(EmulatedExperts):
    forward_calls: int = 0
    forward_rows: int = 0
    backward_rows: int = 0

    def forward(
        self, requests: Sequence[tuple[ExpertUID, Tensor]], *, out_row: tuple[int, ...]
    ) -> Sequence[Answered | None]:
        self.forward_calls += len(requests)
        self.forward_rows += sum(len(x) for _, x in requests)
        return EmulatedExperts.forward(self, requests, out_row=out_row)

    def backward(
        self, requests: Sequence[tuple[Answered, Tensor, Tensor]]
    ) -> Sequence[Tensor | None]:
        self.backward_rows += sum(len(x) for _, x, _ in requests)
        return EmulatedExperts.backward(self, requests)


def train(run: RunSpec, seed: int) -> Outcome:
    """Train to the end. The seed sets weights, batches and noise, but not the validation text."""
    model = run.model
    spec = run.settings(MoeSpec)
    steps = run.training.steps
    assert isinstance(model, ByteTransformerSpec)
    torch.manual_seed(seed)
    experts = {
        uid: build_expert(
            uid,
            build_feed_forward(model, spec, uid, seed),
            run.optimizer,
            row=(model.width,),
            generation=1,
        )
        for uid in spec.uids(model.layers)
    }

    def rate() -> float:
        return learning_rate(run.optimizer, step=learner.trained, steps=steps)

    network = _CountedExperts(experts, rate, Weather(Clock(), random.Random(seed)))
    task = MoeTask(run, open_text(run), network)
    learner = Learner(run, task, task.batches(0, salt=str(seed).encode()), seed=seed)
    for _ in range(steps):
        if not learner.train_batch().finite:
            raise FloatingPointError(f"training diverged at step {learner.trained}")
    passes = steps * model.layers
    tokens = passes * run.training.batch * model.context
    traffic = {
        "forward_rows": network.forward_rows / tokens,
        "backward_rows": network.backward_rows / tokens,
        "forward_calls": network.forward_calls / passes,
    }
    layers = list(mixtures(learner.hosted.module))
    for layer in layers:
        layer.stats.loads.clear()
    loss = learner.evaluate().loss
    loads = [[layer.stats.loads.get(uid, 0) for uid in layer.grid.uids()] for layer in layers]
    load_max, load_cv = map(statistics.fmean, zip(*map(imbalance, loads), strict=True))
    return Outcome(loss, load_max, load_cv, **traffic)


def imbalance(loads: Sequence[int]) -> tuple[float, float]:
    """Return the largest load and the standard deviation, both relative to the mean load."""
    mean = statistics.fmean(loads)
    return max(loads) / mean, statistics.pstdev(loads) / mean
