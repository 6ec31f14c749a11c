"""One run of sixteen peers under one aggregation rule. Seven of them may attack."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

import torch
from torch import Tensor

from benchmarks.byzantine.verified import SILENT, VerifiedPeers
from benchmarks.collective.population import Population
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import (
    AdamWSpec,
    DigitsSpec,
    MlpSpec,
    RunSpec,
    SecuritySpec,
    TrainingSpec,
)
from murmura.swarm.runtime.averaging.butterfly import part_slices
from murmura.swarm.runtime.averaging.clipping import clipped_mean
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Task, open_task
from testkit.attacks.gradients import ATTACKS, Attack, classes_of, flipped

PEERS: Final = 16
LIARS: Final = 7
LOCAL_STEPS: Final = 2
ROUNDS: Final = 120
ATTACKED_FROM: Final = 10
"""The first round in which they lie."""
LOOK_EVERY: Final = 10
"""Rounds."""

Rule = Literal["mean", "clip"]
Defence = Literal["mean", "clip", "verified"]
"""Verified rounds clip as well."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One run, small enough to be sent to a worker process."""

    rule: Defence
    attack: str
    """A name in ATTACKS, or for verified rounds in PROTOCOL_ATTACKS; empty: nobody lies."""
    seed: int
    rounds: int = ROUNDS
    attacked_from: int = ATTACKED_FROM

    @property
    def name(self) -> str:
        """Of the attack, in the figures."""
        return self.attack if self.attacked_from == ATTACKED_FROM else f"{self.attack}_late"


@dataclass(slots=True)
class Outcome:
    """Held-out accuracy in percent, every `LOOK_EVERY` rounds."""

    accuracies: list[float] = field(default_factory=list)
    banned: list[int] = field(default_factory=list)
    """Rounds in which each banned liar had lied by then."""
    honest_banned: int = 0

    @property
    def final(self) -> float:
        return self.accuracies[-1]


class Contested(Population):
    """A population whose first `LIARS` replicas lie after so many steps."""

    def __init__(self, run: RunSpec, task: Task, *, attack: Attack, after: int) -> None:
        super().__init__(run, task, peers=PEERS)
        self._attack = attack
        self._after = after

    def _mean(self, vectors: Sequence[Tensor]) -> Tensor:
        """Average as the product's exchange does, each part by itself."""
        if self.step > self._after:
            own = vectors[:LIARS]
            honest = vectors[LIARS:]
            vectors = [*self._attack(own, honest), *honest]
        mean = torch.empty_like(vectors[0])
        for part in part_slices(mean.numel(), len(vectors)):
            average(self.spec.aggregate, [vector[part] for vector in vectors], out=mean[part])
        return mean


def average(rule: Rule, vectors: Sequence[Tensor], out: Tensor) -> None:
    """Write the mean of equally weighted vectors (m,) to `out` (m,)."""
    if rule == "clip":
        clipped_mean(vectors, [1.0] * len(vectors), out=out)
    else:
        torch.mean(torch.stack(list(vectors)), dim=0, out=out)


def run_of(job: Job) -> RunSpec:
    return RunSpec(
        name="byzantine",
        mode="collective",
        seed=job.seed,
        data=DigitsSpec(kind="digits", partitions=1),
        model=MlpSpec(kind="mlp", layers=2, width=64),
        optimizer=AdamWSpec(lr=2e-3, warmup_steps=0),
        training=TrainingSpec(batch=16, steps=job.rounds * LOCAL_STEPS),
        table=CollectiveSpec(
            local_steps=LOCAL_STEPS,
            outer_rate=0.7,
            outer_momentum=0.5,
            aggregate="mean" if job.rule == "mean" else "clip",
        ),
        security=SecuritySpec(verify=job.rule == "verified"),
    )


def run(job: Job) -> Outcome:
    """Do one run on one core."""
    torch.set_num_threads(1)
    spec = run_of(job)
    task = open_task(spec)
    judge = Learner(spec, task, task.batches(0, salt=b"nobody"), seed=spec.seed)
    outcome = Outcome()
    gradients = "sign_flip" if job.attack == SILENT else job.attack
    attack = ATTACKS[gradients]() if gradients in ATTACKS else honest_all
    for number, parameters in enumerate(train_rounds(job, spec, task, attack, outcome), 1):
        if number % LOOK_EVERY == 0:
            accuracy = judge.evaluate_on(parameters).accuracy
            assert accuracy is not None
            outcome.accuracies.append(accuracy)
    return outcome


def train_rounds(
    job: Job, spec: RunSpec, task: Task, attack: Attack, outcome: Outcome
) -> Iterator[Tensor]:
    """Yield the outer parameters after each round. At the end, `outcome` has the bans."""
    if job.rule == "verified":
        return _verified(job, spec, task, attack, outcome)
    return _plain(job, spec, task, attack)


def _plain(job: Job, spec: RunSpec, task: Task, attack: Attack) -> Iterator[Tensor]:
    after = job.attacked_from * spec.settings(CollectiveSpec).local_steps
    peers = Contested(spec, task, attack=attack, after=after)
    is_lost = False
    for number in range(1, job.rounds + 1):
        if number == job.attacked_from + 1 and job.attack == "label_flip":
            for replica in peers.replicas[:LIARS]:
                learner = replica.learner
                learner.batches = flipped(learner.batches, classes_of(task))
        is_lost = is_lost or not _advance(peers)
        yield peers.outer.parameters


def _verified(
    job: Job, spec: RunSpec, task: Task, attack: Attack, outcome: Outcome
) -> Iterator[Tensor]:
    liars = LIARS if job.attack else 0
    peers = VerifiedPeers(spec, task, peers=PEERS, liars=liars, habit=job.attack)
    for number in range(1, job.rounds + 1):
        peers.advance(attack, lying=number > job.attacked_from)
        yield peers.outer.parameters
    honest = {member.peer for member in peers.members if not member.lies}
    outcome.honest_banned = len(honest & peers.banned.keys())
    outcome.banned = [rounds for peer, rounds in peers.banned.items() if peer not in honest]


def honest_all(own: Sequence[Tensor], honest: Sequence[Tensor]) -> list[Tensor]:
    """Lie about nothing."""
    return list(own)


def _advance(peers: Contested) -> bool:
    """Train to the end of the next round. False: the numbers have left float32, and no mean is finite any more."""
    try:
        for _ in range(peers.spec.local_steps):
            peers.advance()
    except NonFiniteError:
        return False
    return True
