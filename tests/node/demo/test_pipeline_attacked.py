"""The pipeline's demo with an attacker: each bound is noticed when it is broken."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from murmura.node.commands.demo.result import Options
from murmura.node.commands.demo.scenarios.pipeline.attacked import (
    AttackDemo,
    AttackedPipelineFigures,
    broken_bounds,
)
from murmura.node.commands.demo.scenarios.pipeline.attacker import compute_wrongly
from murmura.swarm.pipeline.stage.model import HostedStage
from testkit.swarm.tiny import tensors_of, tiny_dataset, tiny_run

GOOD = AttackedPipelineFigures(
    nodes=7,
    attackers=1,
    attackers_removed=1,
    honest_removed=0,
    steps=120,
    steps_with_attackers=9,
    initial_loss=5.5,
    final_loss=2.02,
    reference_loss=2.0,
    microbatches_expected=2880,
    microbatches_missing=0,
    microbatches_repeated=0,
    seconds=100.0,
    processor="any",
    cores=2,
    date="2026-12-22",
)


def test_a_good_outcome_breaks_no_bound() -> None:
    assert list(broken_bounds(GOOD, shortened=False)) == []
    assert GOOD.to_json()["loss_ratio_to_clean"] == 1.01


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"attackers_removed": 0}, "was not detected"),
        ({"honest_removed": 1}, "1 honest nodes"),
        ({"microbatches_missing": 2}, "2 of 2880 microbatches"),
        ({"microbatches_repeated": 3}, "and 3 again"),
        ({"final_loss": float("nan")}, "nan times"),
        ({"seconds": 1000.0}, "took 1000 s"),
    ],
)
def test_each_broken_bound_has_its_sentence(change: dict[str, Any], says: str) -> None:
    (sentence,) = broken_bounds(dataclasses.replace(GOOD, **change), shortened=False)
    assert says in sentence


def test_the_attacker_starts_once_every_stage_has_its_honest_replicas(tmp_path):
    """Otherwise the leader may move it to the last stage, where it does no harm."""
    watch = mock.Mock()
    (swarm,) = AttackDemo(Options(attackers=1), tmp_path, mock.Mock()).swarms()
    swarm.start(watch)
    *honest, wait, attacker, _ = (call for call in watch.mock_calls if call[0] != "invite")
    assert [call.args[0] for call in (*honest, attacker)] == [*(f"n{n}" for n in range(1, 7)), "a1"]
    may_start = wait.args[0]
    assert [may_start(SimpleNamespace(fewest_replicas=n)) for n in (1, 2)] == [False, True]


def test_the_attacker_computes_the_opposite(monkeypatch: pytest.MonkeyPatch) -> None:
    run = tiny_run()
    tokens, _ = tensors_of(tiny_dataset(run).training_batch(0, 0))
    true = HostedStage(run, 0).forward(tokens)
    for name in ("forward", "backward"):  # put back afterwards
        monkeypatch.setattr(HostedStage, name, getattr(HostedStage, name))
    compute_wrongly()
    assert torch.equal(HostedStage(run, 0).forward(tokens), -true)
