"""Learning@home (arXiv:2002.04013): a language model under 1 s of latency and 10% failures.

The product's byte transformer, gates and experts run on the emulated network of `benchmarks.moe`.
As in the authors' emulator, trainers apply stale gradients to one shared trunk; daemons would each
train their own, and average them. The dense model has the same active parameters, samples and
delays, but no failures.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import mean
from typing import Any, Final

import torch

from benchmarks.moe.cases import STILL, STORM
from benchmarks.moe.clock import Clock
from benchmarks.moe.network import EmulatedExperts, Seen, Weather
from benchmarks.moe.trainers import ADAM, Condition
from benchmarks.papers.byte_model import MODEL, VALIDATION_SEQUENCES, text_spec
from murmura.moe.calls.server import build_expert
from murmura.moe.trunk.model import build_feed_forward
from murmura.moe.trunk.task import MoeTask
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import RunSpec, TrainingSpec
from murmura.swarm.runtime.hosting.schedule import learning_rate
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task

_MIXTURE: Final = MoeSpec(grid=(2, 4), k=2, hidden=2 * MODEL.width)
CONDITIONS: Final = {"ideal": STILL, "unreliable": STORM}
RATES: Final = {
    ("dmoe", "ideal"): 1e-2,
    ("dmoe", "unreliable"): 4e-3,
    ("dense", "ideal"): 1e-2,
    ("dense", "unreliable"): 2e-3,
}
"""The best of `sweep`, by model and network."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    model: str
    condition: Condition
    rate: float
    seed: int
    steps: int = 1000
    trainers: int = 16


def measure(seeds: Sequence[int]) -> dict[str, Any]:
    runs = {case: [_row(*case, rate, seed) for seed in seeds] for case, rate in RATES.items()}
    loss = {case: mean(row["loss"] for row in rows) for case, rows in runs.items()}
    return {
        "dmoe_loss_ratio": loss["dmoe", "unreliable"] / loss["dmoe", "ideal"],
        "dense_loss_ratio": loss["dense", "unreliable"] / loss["dense", "ideal"],
        "dmoe_loss_ratio_to_dense": loss["dmoe", "unreliable"] / loss["dense", "unreliable"],
        "dmoe_language": [row for rows in runs.values() for row in rows],
    }


def sweep(seed: int) -> Iterator[dict[str, Any]]:
    return (
        _row(*case, factor * rate, seed) for case, rate in RATES.items() for factor in (0.5, 1, 2)
    )


def _row(model: str, network: str, rate: float, seed: int) -> dict[str, Any]:
    job = Job(model=model, condition=CONDITIONS[network], rate=rate, seed=seed)
    return {"model": model, "network": network, "rate": rate, "seed": seed} | Trainers(job).run()


class Trainers:
    """Asynchronous trainers of one model."""

    def __init__(self, job: Job) -> None:
        torch.manual_seed(job.seed)  # for the gates' noise
        self._job = job
        # Momentum delays a stale gradient further: both models reach a lower loss without it.
        adam = replace(ADAM, beta1=0.0) if job.condition.latency_ms else ADAM
        self._run = RunSpec(
            name="dmoe",
            mode="moe",
            seed=job.seed,
            data=text_spec(),
            model=MODEL,
            optimizer=replace(
                adam, lr=job.rate, lr_min=job.rate / 10, warmup_steps=job.steps // 20
            ),
            training=TrainingSpec(
                batch=8, steps=job.steps, evaluation_samples=VALIDATION_SEQUENCES
            ),
            table=_MIXTURE,
        )
        self._task = open_task(self._run)
        self._experts = {
            uid: build_expert(
                uid,
                build_feed_forward(MODEL, _MIXTURE, uid, job.seed),
                adam,
                row=(MODEL.width,),
                generation=1,
            )
            for uid in _MIXTURE.uids(MODEL.layers)
        }
        self._steps = iter(range(job.steps))
        self._staleness = Seen()
        self._shared = self._learner(None)

    def run(self) -> dict[str, float]:
        """Return the validation loss, without failures, and the trunk's mean staleness in steps."""
        job = self._job
        clock = Clock()
        weather = Weather(
            clock, random.Random(job.seed), job.condition.latency_ms / 1000, job.condition.failures
        )
        clock.run(
            [partial(self._train, self._learner(weather), weather) for _ in range(job.trainers)]
        )
        return {
            "loss": round(self._shared.evaluate().loss, 4),
            "staleness": round(self._staleness.mean, 1),
        }

    def _learner(self, weather: Weather | None) -> Learner:
        task = self._task
        if self._job.model == "dmoe":
            task = MoeTask(
                self._run, task.text, EmulatedExperts(self._experts, self._rate, weather)
            )
        return Learner(self._run, task, task.batches(0, salt=b""), seed=self._job.seed)

    def _rate(self) -> float:
        return learning_rate(
            self._run.optimizer, step=self._shared.hosted.version, steps=self._job.steps
        )

    def _train(self, learner: Learner, weather: Weather) -> None:
        shared = self._shared.hosted
        for step in self._steps:
            version = shared.version
            learner.flat.copy_(shared.flat)
            gradient, _ = learner.try_gradient(learner.batches(step), torch.clone)
            if self._job.model == "dense":
                for _ in range(2 * MODEL.layers):
                    weather.call()
            self._staleness.add(shared.version - version)
            shared.apply(gradient, rate=self._rate())
