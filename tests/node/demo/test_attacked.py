"""The demo with attackers: its bounds, and what it says of them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from murmura.node.commands.demo.scenarios.collective.attacked import (
    PEERS,
    AttackedCollectiveFigures,
    _broken_bounds,
    _plan,
    _summary,
)
from murmura.node.commands.demo.scenarios.collective.attacker import HABITS

GOOD = AttackedCollectiveFigures(
    peers=PEERS,
    attackers=3,
    attackers_banned=3,
    honest_banned=0,
    steps=640,
    loss=2.02,
    loss_clean=2.0,
    seconds=200.0,
    processor="",
    cores=2,
    date="",
)


def test_a_good_outcome_breaks_nothing_and_says_who_is_banned() -> None:
    assert list(_broken_bounds(GOOD, shortened=False)) == []
    assert "3 of 3 attackers are banned by every honest peer, and 0 honest" in _summary(GOOD)
    assert GOOD.to_json()["loss_ratio_to_clean"] == 1.01


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"attackers_banned": 2}, "1 attackers are not banned"),
        ({"honest_banned": 1}, "1 honest peers are banned"),
        ({"loss": 2.1}, "1.050 times"),
        ({"loss": float("nan")}, "nan times"),
        ({"seconds": 400.0}, "took 400 s"),
    ],
)
def test_each_broken_bound_is_told(change: dict[str, float], sentence: str) -> None:
    (told,) = _broken_bounds(replace(GOOD, **change), shortened=False)
    assert sentence in told


def test_a_run_with_fewer_steps_must_ban_nobody_honest() -> None:
    early = replace(GOOD, attackers_banned=0, loss=9.0)
    assert list(_broken_bounds(early, shortened=True)) == []
    assert list(_broken_bounds(replace(early, honest_banned=1), shortened=True))


def test_the_run_is_one_that_can_be_verified(tmp_path: Path) -> None:
    data = tmp_path / "text"
    data.write_text("to be read " * 4000)
    assert _plan(tmp_path / "run.toml", data=str(data), steps=16, peers=8).run.security.verify


@pytest.mark.parametrize("habit", HABITS)
def test_every_habit_is_a_lie(habit: str) -> None:
    true = torch.randn(100)
    said = HABITS[habit](true)
    assert said.shape == true.shape
    assert float((said - true).norm()) > 0.5 * float(true.norm())
