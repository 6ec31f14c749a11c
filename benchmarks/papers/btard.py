"""BTARD (arXiv:2106.11257): 7 of 16 peers attack the byte language model.

The peers are those of `benchmarks.byzantine`. Attacks start after the first rounds, in which a
verified run checks all work. Banned peers are not replaced, so their samples are lost.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from statistics import mean
from typing import Any, Final

from benchmarks.byzantine.cases import (
    LIARS,
    Defence,
    Job,
    Outcome,
    honest_all,
    run_of,
    train_rounds,
)
from benchmarks.papers.byte_model import MODEL, VALIDATION_SEQUENCES, text_spec
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import AdamWSpec, RunSpec, SecuritySpec, TrainingSpec
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.attacks import gradients

ROUNDS: Final = 100
ATTACKED_FROM: Final = 20
ATTACKS: Final[dict[str, Callable[[], gradients.Attack]]] = gradients.ATTACKS | {
    "inner_product": lambda: partial(gradients.inner_product, factor=2.0),
    "little_is_enough": lambda: partial(gradients.little_is_enough, z=2.0),
}
"""These two are stronger than in `benchmarks.byzantine`, where they do little harm."""
_AGAINST_CLIPPING: Final = ("sign_flip", "little_is_enough")


@dataclass(frozen=True, slots=True)
class Tuning:
    rate: float
    outer_momentum: float
    beta1: float
    validators: int = SecuritySpec().validators


_PLAIN: Final = Tuning(rate=0.02, outer_momentum=0.8, beta1=0.0)
TUNED: Final[dict[Defence, Tuning]] = {
    "mean": _PLAIN,
    "clip": _PLAIN,
    "verified": replace(_PLAIN, beta1=0.9),
}
"""The best of `sweep`. Without attackers, the clipped mean is almost the plain one."""
_SWEPT: Final[dict[str, tuple[Any, ...]]] = {
    "rate": (0.01, 0.04),
    "outer_momentum": (0.5, 0.9),
    "beta1": (0.0, 0.9),
}


@dataclass(frozen=True, slots=True)
class Result:
    loss: float
    """In nats per byte; infinite if the model has diverged."""
    bans: Outcome


def measure(seeds: Sequence[int]) -> dict[str, Any]:
    cases: list[tuple[Defence, str]] = [("clip", attack) for attack in _AGAINST_CLIPPING]
    for attack in ("", *ATTACKS):
        cases += [("mean", attack), ("verified", attack)]
    return figures(
        {
            (rule, attack): [train(_job(rule, attack, seed), TUNED[rule]) for seed in seeds]
            for rule, attack in cases
        }
    )


def with_four_validators(seeds: Sequence[int]) -> dict[str, Any]:
    """Repeat the verified runs with `security.validators = 4`, which detects attackers sooner."""
    tuning = replace(TUNED["verified"], validators=4)
    losses = {
        attack or "none": [train(_job("verified", attack, seed), tuning).loss for seed in seeds]
        for attack in ("", *ATTACKS)
    }
    worst = max(mean(losses[attack]) for attack in ATTACKS)
    return {
        "four_validators_loss_ratio": _finite(worst / mean(losses["none"])),
        "btard_validators": {attack: list(map(_finite, row)) for attack, row in losses.items()},
    }


def sweep(seed: int) -> Iterator[dict[str, Any]]:
    """Yield the loss without attackers, changing one setting at a time."""
    for rule in ("mean", "verified"):
        for key, values in _SWEPT.items():
            for value in values:
                tuning = replace(TUNED[rule], **{key: value})
                yield {"rule": rule, "loss": train(_job(rule, "", seed), tuning).loss} | asdict(
                    tuning
                )


def figures(runs: Mapping[tuple[Defence, str], Sequence[Result]]) -> dict[str, Any]:
    """Judge a defence by its worst attack, and the attacks by the one that does the least harm."""
    loss = {case: mean(result.loss for result in results) for case, results in runs.items()}
    attacks = {attack for _, attack in runs if attack}
    worst = {rule: max(loss.get((rule, attack), 0.0) for attack in attacks) for rule, _ in runs}
    bans = [result.bans for attack in attacks for result in runs["verified", attack]]
    return {
        "verified_loss_ratio": worst["verified"] / loss["verified", ""],
        "verified_loss_ratio_to_plain": worst["verified"] / loss["mean", ""],
        "clipped_loss_ratio": _finite(worst["clip"] / loss["mean", ""]),
        "undefended_loss_ratio": min(loss["mean", attack] for attack in attacks) / loss["mean", ""],
        "attackers_not_banned": sum(LIARS - len(outcome.banned) for outcome in bans),
        "honest_banned": sum(r.bans.honest_banned for results in runs.values() for r in results),
        "rounds_cheated_max": max((n for outcome in bans for n in outcome.banned), default=None),
        "btard": [
            {"rule": rule, "attack": attack or None, "losses": [_finite(r.loss) for r in results]}
            for (rule, attack), results in runs.items()
        ],
    }


def train(job: Job, tuning: Tuning) -> Result:
    run = _language_run(job, tuning)
    task = open_task(run)
    attack = ATTACKS[job.attack]() if job.attack else honest_all
    bans = Outcome()
    *_, parameters = train_rounds(job, run, task, attack, bans)
    judge = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    loss = judge.evaluate_on(parameters).loss
    return Result(loss if math.isfinite(loss) else math.inf, bans)


def _job(rule: Defence, attack: str, seed: int) -> Job:
    return Job(rule=rule, attack=attack, seed=seed, rounds=ROUNDS, attacked_from=ATTACKED_FROM)


def _language_run(job: Job, tuning: Tuning) -> RunSpec:
    run = run_of(job)
    return replace(
        run,
        data=text_spec(),
        model=MODEL,
        security=replace(run.security, validators=tuning.validators),
        optimizer=AdamWSpec(
            lr=tuning.rate, lr_min=tuning.rate / 10, warmup_steps=10, beta1=tuning.beta1
        ),
        training=TrainingSpec(
            batch=4, steps=run.training.steps, evaluation_samples=VALIDATION_SEQUENCES
        ),
        table=replace(run.settings(CollectiveSpec), outer_momentum=tuning.outer_momentum),
    )


def _finite(value: float) -> float | None:
    """JSON has no infinity."""
    return round(value, 4) if math.isfinite(value) else None
