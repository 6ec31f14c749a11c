import math
import random

import pytest

from murmura.protocols.learning.validation import (
    ENTRIES_MAX,
    Validation,
    ValidationHistory,
    is_overfitting,
)


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ([], False),
        ([5.5, 4.0, 3.0, 2.5, 2.4], False),
        ([5.5, 3.0, 3.01, 3.02, 3.03, 3.04], False),
        ([2.0, 0.001, 0.002, 0.003, 0.004], False),
        ([5.5, 3.2, 3.1, 3.0, 3.0, 9.0, 9.0], False),
        ([5.5, 3.0, 4.0, 5.0, 6.0, 3.0], False),
        ([5.5, 3.9, 4.5, 5.5, 7.1], True),
        ([1.0, 1.1, 1.2, 1.3], True),
    ],
)
def test_only_a_sustained_rise_is_overfitting(losses, expected):
    assert is_overfitting(losses) == expected


@pytest.mark.parametrize("deviation", [0.005, 0.05, 0.2])
def test_noise_neither_triggers_nor_hides_overfitting(deviation):
    for seed in range(100):
        rng = random.Random(seed)
        plateau = [2 + 3 * math.exp(-i / 3) + rng.gauss(0, deviation) for i in range(40)]
        assert not is_overfitting(plateau)
        assert is_overfitting([loss + 0.1 * i for i, loss in enumerate(plateau)])


def test_a_full_history_keeps_the_initial_and_the_best_loss():
    entries = tuple(Validation(step, abs(step - 1.0)) for step in range(ENTRIES_MAX))
    history = ValidationHistory(entries).with_entry(Validation(5000, 9.0))
    assert len(history.entries) == ENTRIES_MAX
    assert (history.initial_loss(0), history.best) == (1.0, Validation(1, 0.0))


def test_repeated_and_non_finite_results_are_ignored():
    history = ValidationHistory((Validation(0, 1.0),))
    assert history.with_entry(Validation(0, 1.0)).with_entry(Validation(1, math.nan)) == history
