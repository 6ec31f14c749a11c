"""The router benchmark's statistics, and what it counts in a short run."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from benchmarks.routers.__main__ import RATES, ROUTERS, compare, run_of
from benchmarks.routers.trial import Outcome, imbalance, train


def test_imbalance_is_relative_to_the_mean_load() -> None:
    assert imbalance([5, 5, 5, 5]) == (1.0, 0.0)
    assert imbalance([8, 0, 0, 0]) == pytest.approx((4.0, math.sqrt(3)))


def test_routers_are_tuned_alike_and_compared_on_other_seeds() -> None:
    asked = []

    def outcome(name: str, lr: float, seed: int) -> Outcome:
        asked.append((name, lr, seed))
        best, offset = (RATES[0], 0.5) if name == "x-moe" else (RATES[1], 0.0)
        return Outcome(seed + offset + abs(lr - best), 1.0, 0.0, 2.0, 2.0, 16.0)

    row = compare(outcome)["x-moe"]
    for name in ROUTERS:
        assert [seed for of, _, seed in asked if of == name] == [0] * len(RATES) + [1, 2, 3]
    assert row["lr"] == RATES[0]
    assert row["loss"] == {"mean": 2.5, "standard_error": round(1 / math.sqrt(3), 4)}
    assert row["loss_difference"] == {"mean": 0.5, "standard_error": 0.0}


def test_a_trial_counts_the_traffic_of_training_alone(tmp_path: Path) -> None:
    text = tmp_path / "text.txt"
    text.write_text(" ".join(map(str, range(2000))))
    outcome = train(run_of(text, ROUTERS["compete"], lr=0.01, steps=2), seed=1)
    assert outcome.forward_rows == pytest.approx(2 + 0.05 * 6, abs=6 / 1024)
    assert outcome.backward_rows == 2
    assert outcome.loss < math.log(256)
