"""One run of each method, with the same tokens, steps and schedule."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any, Final, Literal

import torch

from benchmarks.collective.population import Population
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import AdamWSpec, ByteTransformerSpec, RunSpec, TextSpec, TrainingSpec
from murmura.swarm.inputs.data.legacy.text import read_text
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task

SEQUENCES: Final = 16
"""Per step, over all peers; each of CONTEXT tokens."""
CONTEXT: Final = 64
STEPS: Final = 4000
LOCAL_STEPS: Final = 30
CHURN_EVERY: Final = 100
"""Steps after which one peer is killed and another one joins."""
LOOKS: Final = 20
MODEL: Final = ByteTransformerSpec(layers=4, width=32, heads=2, context=CONTEXT)
RATE: Final = 8e-3
OTHER_RATES: Final = (1.2e-2, 1.7e-2)
"""Data parallel is trained at these as well, and the best of its losses is what counts: its larger batch takes a larger rate."""
HELD_OUT_SEQUENCES: Final = 1024

OUTER: Final[dict[str, Any]] = {"outer_rate": 0.5, "outer_momentum": 0.8}
"""For some hundred rounds. The papers' 0.4 and 0.9 are for thousands, and cost 2 % of the loss here."""
DILOCO: Final = CollectiveSpec(local_steps=LOCAL_STEPS, **OUTER)
STREAMING: Final = CollectiveSpec(
    local_steps=LOCAL_STEPS, fragments=4, overlap_steps=1, mixing=0.0, codec="e3m0", **OUTER
)

Method = Literal["data_parallel", "diloco", "streaming"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One run, small enough to be sent to a worker process."""

    method: Method
    peers: int
    seed: int
    pattern: str
    rate: float = RATE
    churn: bool = False
    steps: int = STEPS


@dataclass(slots=True)
class Outcome:
    """What came of it."""

    parameters: int = 0
    steps: list[int] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    """Held out, in nats per byte, at these steps."""
    sent: int = 0
    """Bytes that one peer has sent in the whole run."""
    peak: int = 0
    """And in its largest round."""
    largest_share: float = 1.0
    """Of the model, in the largest fragment: layers stay whole, so fragments are not of one size."""

    @property
    def loss(self) -> float:
        return self.losses[-1]


def run(job: Job) -> Outcome:
    """Do one run on one core."""
    torch.set_num_threads(1)
    sha256 = read_text(
        job.pattern, bytes_max=TextSpec(pattern="x", sha256="0" * 64).bytes_max
    ).sha256
    judge = _learner(_run_of(job, sha256, sequences=SEQUENCES))
    outcome = Outcome(parameters=judge.flat.numel())
    if job.method == "data_parallel":
        _data_parallel(job, judge, outcome)
    else:
        _collective(job, sha256, judge, outcome)
    return outcome


def _run_of(job: Job, sha256: str, *, sequences: int) -> RunSpec:
    return RunSpec(
        name="diloco",
        mode="collective",
        seed=job.seed,
        data=TextSpec(pattern=job.pattern, sha256=sha256),
        model=MODEL,
        optimizer=AdamWSpec(lr=job.rate, lr_min=job.rate / 10, warmup_steps=50),
        training=TrainingSpec(
            batch=sequences, steps=job.steps, evaluation_samples=HELD_OUT_SEQUENCES
        ),
        table=DILOCO if job.method == "diloco" else STREAMING,
    )


def _learner(run: RunSpec) -> Learner:
    task = open_task(run)
    return Learner(run, task, task.batches(0, salt=b"all peers"), seed=run.seed)


def _data_parallel(job: Job, learner: Learner, outcome: Outcome) -> None:
    """Average every gradient: one model that trains on all peers' samples is the same, and costs nobody a network."""
    for step in range(1, job.steps + 1):
        learner.train_batch()
        if step % (job.steps // LOOKS) == 0:
            outcome.steps.append(step)
            outcome.losses.append(learner.evaluate().loss)


def _collective(job: Job, sha256: str, judge: Learner, outcome: Outcome) -> None:
    run = _run_of(job, sha256, sequences=SEQUENCES // job.peers)
    population = Population(run, open_task(run), peers=job.peers)
    rng = random.Random(f"churn:{job.seed}")
    while population.step < job.steps:
        population.advance()
        if job.churn and population.step % CHURN_EVERY == CHURN_EVERY // 2:
            population.replace_one(rng)
        if population.step % (job.steps // LOOKS) == 0:
            outcome.steps.append(population.step)
            outcome.losses.append(judge.evaluate_on(population.outer.parameters).loss)
    sizes = [population.fragments.size(index) for index in range(len(population.fragments))]
    outcome.largest_share = max(sizes) / sum(sizes)
    outcome.sent = population.traffic.total
    outcome.peak = population.traffic.peak
