"""The benchmark of lying peers measures what it says: attacks are what their papers describe, and rules are the product's."""

from __future__ import annotations

from typing import get_args

import pytest
import torch

from benchmarks.bounds import judge_all
from benchmarks.byzantine.cases import (
    ATTACKED_FROM,
    LIARS,
    LOOK_EVERY,
    PEERS,
    Defence,
    Job,
    Outcome,
    run,
)
from benchmarks.byzantine.report import AT_MOST, figures
from benchmarks.byzantine.verified import SILENT
from murmura.swarm.training.learner.task import Batch
from testkit.attacks.gradients import ATTACKS, DELAY, LOUD, Delayed, flipped


def vectors(count: int, *, seed: int) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(500, generator=generator) + 0.5 for _ in range(count)]


OWN, HONEST = vectors(LIARS, seed=1), vectors(PEERS - LIARS, seed=2)


@pytest.mark.parametrize("name", ["inner_product", "little_is_enough"])
def test_quiet_attacks_are_no_longer_than_honest_vectors(name: str) -> None:
    longest = max(vector.norm() for vector in HONEST)
    said = ATTACKS[name]()(OWN, HONEST)
    assert len(said) == LIARS
    assert all(vector.norm() <= longest for vector in said)


@pytest.mark.parametrize("name", ["sign_flip", "random_direction"])
def test_loud_attacks_are_loud(name: str) -> None:
    for vector, own in zip(ATTACKS[name]()(OWN, HONEST), OWN, strict=True):
        torch.testing.assert_close(vector.norm(), LOUD * own.norm())


def test_a_delayed_vector_is_as_old_as_it_says() -> None:
    attack = Delayed()
    rounds = [[torch.tensor([float(number)])] for number in range(DELAY + 10)]
    said = [attack(own, []) for own in rounds]
    assert said[-1] == rounds[9]
    assert said[5] == rounds[0], "older ones there are not yet"


def test_flipped_labels_are_of_the_same_samples() -> None:
    batch = Batch(torch.zeros(2, 1), torch.tensor([0, 7]))
    assert flipped(lambda index: batch, 10)(0).y.tolist() == [9, 2]


@pytest.mark.slow
def test_clipping_bears_what_ruins_a_mean() -> None:
    rounds = ATTACKED_FROM + LOOK_EVERY
    ruined, borne = (
        run(Job(rule=rule, attack="sign_flip", seed=1, rounds=rounds)) for rule in ("mean", "clip")
    )
    assert borne.final > ruined.final + 20


@pytest.mark.parametrize("attack", ["inner_product", SILENT])
@pytest.mark.slow
def test_whoever_lies_in_verified_rounds_is_banned_and_nobody_else(attack: str) -> None:
    outcome = run(Job(rule="verified", attack=attack, seed=1, rounds=20, attacked_from=1))
    assert len(outcome.banned) == LIARS
    assert not outcome.honest_banned


def test_figures_are_compared_with_the_run_without_liars() -> None:
    runs = {
        Job(rule=rule, attack=attack, seed=1): Outcome(list(accuracies), banned)
        for rule in get_args(Defence)
        for attack, accuracies, banned in (("", (50.0, 90.0), []), ("delayed", (45.0, 88.0), [3] * 6))
    }  # fmt: skip
    found = figures(runs, {"overhead_ratio": 1.6})
    assert found["worst_dip_points"]["clip"] == {"delayed": 5.0}
    assert found["accuracy"]["clip"] == {"delayed": 88.0}
    assert judge_all(found, {}, AT_MOST).failures == [
        "accuracy_gap_points is 2.0, above 1.5",
        "attackers_not_banned is 1, above 0",
    ]
