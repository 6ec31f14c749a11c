"""`murmura.attach` on the in-memory network: ordinary loops whose models become one."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

import murmura
from murmura.node.commands.script.attach import attach
from murmura.node.commands.script.join import Swarm
from murmura.node.commands.script.optimizer import Strategy
from murmura.node.errors import ConfigError, NodeError
from murmura.protocols.learning.divergence import Divergence
from murmura.protocols.run import run_from_canonical_bytes_untrusted
from testkit.node.script.attaching import TOGETHER, make_model, run_of, script, train
from testkit.node.script.scripts import play


def test_two_loops_end_with_one_model_whatever_their_optimizers(tmp_path: Path) -> None:
    one, other = make_model(1), make_model(2)
    ends = play(tmp_path, run_of(one), script(one, 1), script(other, 2, torch.optim.AdamW))
    for mine, theirs in zip(*ends, strict=True):
        assert torch.equal(mine, theirs)


def test_a_bfloat16_and_a_float32_model_train_together(tmp_path: Path) -> None:
    exact, rounded = make_model(1), make_model(2, torch.bfloat16)
    ends = play(tmp_path, run_of(exact), script(exact, 1), script(rounded, 2))
    for mine, theirs in zip(*ends, strict=True):
        assert theirs.dtype == torch.bfloat16
        assert torch.equal(mine.bfloat16(), theirs)


@pytest.mark.slow
def test_gossip_averages_attached_models_too(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    models, averages, steps = (make_model(1), make_model(2)), [0, 0], [0, 0]

    def body(place: int) -> Callable[[Swarm], None]:
        def run(swarm: Swarm) -> None:
            optimizer = torch.optim.SGD(models[place].parameters(), lr=0.05)
            with attach(optimizer, swarm, model=models[place]) as attached:
                while not all(averages):  # who leaves sooner would leave the other alone
                    train(models[place], optimizer)
                    steps[place] += 1
                    averages[place] = attached.status()["services"]["gossip"]["averages"]

        return run

    gossip = murmura.Gossip(neighbours_to_start=1, batch_every_s=0.01)
    play(tmp_path, run_of(models[0], gossip, None), body(0), body(1))
    unshared = re.findall(r"our last (\d*) ?step", capsys.readouterr().err)
    assert sum(int(count or 1) for count in unshared) < sum(steps)


def test_leaving_a_gossip_run_keeps_the_last_steps_and_the_optimizer(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = make_model(1)

    def body(swarm: Swarm) -> None:
        optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
        with attach(optimizer, swarm, model=model):
            for _ in range(3):
                train(model, optimizer)
            trained = copy.deepcopy((model.state_dict(), optimizer.state_dict()["state"]))
        kept = model.state_dict(), optimizer.state_dict()["state"]
        torch.testing.assert_close(kept, trained, rtol=0, atol=0)

    play(tmp_path, run_of(model, murmura.Gossip(neighbours_to_start=0, batches=100), None), body)
    assert "diverged" not in caplog.text


def test_what_is_not_murmuras_stays_as_it_is(tmp_path: Path) -> None:
    """Tensors, schedules, skipped steps, states: alone in a run, a loop computes what it computes without one."""
    model = make_model(1)
    alone = copy.deepcopy(model)
    strategy = murmura.DiLoCo(local_steps=1 << 20)

    def steps(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=10)
        for _ in range(5):
            train(model, optimizer)
            schedule.step()
        return optimizer.state_dict()

    def body(swarm: Swarm) -> None:
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
        places = [parameter.data_ptr() for parameter in model.parameters()]
        attached = attach(optimizer, swarm, model=model)
        assert attach(optimizer, model=model) is attached  # a cell that is run twice
        ours = steps(model, optimizer)
        other = torch.optim.AdamW(alone.parameters(), lr=0.05)
        theirs = steps(alone, other)
        assert ours["param_groups"] == theirs["param_groups"]
        assert [parameter.data_ptr() for parameter in model.parameters()] == places
        for mine, expected in zip(model.parameters(), alone.parameters(), strict=True):
            assert torch.equal(mine, expected)
            assert mine.untyped_storage().nbytes() == mine.nbytes  # so that safetensors saves it
        assert attached.status()["services"]["collective"]["steps_trained"] == 5
        attached.leave()
        attached.leave()
        train(model, optimizer)

    play(tmp_path, run_of(model, strategy, None), body)


@pytest.mark.parametrize("fused", [False, True])
def test_a_step_that_a_grad_scaler_skips_does_not_count(tmp_path: Path, *, fused: bool) -> None:
    """A fused optimizer is called for it all the same."""
    model = make_model(1)

    def body(swarm: Swarm) -> list[int]:
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.05, fused=fused)
        scaler = torch.amp.GradScaler("cpu")
        seen = []
        with attach(optimizer, swarm, model=model) as attached:
            for factor in (1.0, float("inf"), 1.0):
                optimizer.zero_grad()
                scaler.scale(model(torch.ones(1, 4)).sum() * factor).backward()
                scaler.step(optimizer)
                scaler.update()
                seen.append(attached.status()["services"]["collective"]["steps_trained"])
        return seen

    assert play(tmp_path, run_of(model, murmura.DiLoCo(), None), body) == [[1, 1, 2]]


def test_who_leaves_before_a_step_leaves(tmp_path: Path) -> None:
    model = make_model(1)

    def body(swarm: Swarm) -> bool:
        attached = attach(torch.optim.SGD(model.parameters(), lr=0.1), swarm, model=model)
        attached.leave()
        return attached.is_here

    assert play(tmp_path, run_of(model, murmura.DiLoCo()), body) == [False]


def test_another_model_is_told_what_differs_and_a_second_optimizer_what_to_do(
    tmp_path: Path,
) -> None:
    model = make_model(1)

    def body(swarm: Swarm) -> None:
        wider = nn.Sequential(nn.Linear(4, 9), nn.Tanh(), nn.Linear(9, 1))
        with pytest.raises(ConfigError, match=r"0\.weight has the shape 8x4 there, and 9x4 here"):
            attach(torch.optim.SGD(wider.parameters(), lr=0.1), swarm, model=wider)
        first = torch.optim.SGD(model.parameters(), lr=0.1)
        with pytest.raises(ConfigError, match="created by murmura"):
            murmura.Optimizer(swarm, first)
        with attach(first, swarm, model=model):
            other = make_model(2)
            with pytest.raises(NodeError, match="already has an optimizer"):
                attach(torch.optim.SGD(other.parameters(), lr=0.1), swarm, model=other)

    play(tmp_path, run_of(model, murmura.DiLoCo()), body)


def test_the_wrong_model_or_optimizer_is_refused_before_anything_is_opened() -> None:
    model, other = make_model(1), make_model(2)
    with pytest.raises(ConfigError, match="trains no parameter of this model"):
        attach(torch.optim.SGD(model.parameters(), lr=0.1), model=other)
    with pytest.raises(ConfigError, match="LBFGS cannot be used here"):
        attach(torch.optim.LBFGS(model.parameters()), model=model)


def test_friends_who_stop_together_have_one_model_in_a_run_without_a_last_step(
    tmp_path: Path,
) -> None:
    def body(model: nn.Module, steps: int) -> Callable[[Swarm], list[Tensor]]:
        def run(swarm: Swarm) -> list[Tensor]:
            optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
            attached = attach(optimizer, swarm, model=model)
            train(model, optimizer, steps=steps)
            attached.leave()
            assert not attached.finished
            return [parameter.detach().clone() for parameter in model.parameters()]

        return run

    one, other = make_model(1), make_model(2)
    # Joining rounds early would leave the slower peer enough steps for a round of its own.
    run = run_of(one, replace(TOGETHER, early_share=1.0), steps=None)
    ends = play(tmp_path, run, body(one, 19), body(other, 21))
    for mine, theirs in zip(*ends, strict=True):
        assert torch.equal(mine, theirs)


def test_murmuras_optimizer_is_one_of_torchs(tmp_path: Path) -> None:
    """Schedules and checkpoints take it, and its steps are those of the optimizer in it."""
    model = make_model(1)
    alone = copy.deepcopy(model)
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)

    def steps(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=10)
        for _ in range(3):
            train(model, optimizer)
            schedule.step()
        state = optimizer.state_dict()
        optimizer.load_state_dict(state)
        optimizer.step(lambda: 1.0)
        return state

    def body(swarm: Swarm) -> None:
        ours = steps(model, murmura.Optimizer(swarm, sgd))
        theirs = steps(alone, torch.optim.SGD(alone.parameters(), lr=0.05, momentum=0.9))
        assert ours["param_groups"] == theirs["param_groups"]
        for mine, expected in zip(model.parameters(), alone.parameters(), strict=True):
            assert torch.equal(mine, expected)

    play(tmp_path, murmura.script_run("test", sgd, murmura.DiLoCo()), body)


@pytest.mark.parametrize("strategy", [murmura.Gossip(), murmura.DiLoCo()])
@pytest.mark.parametrize("wraps", [False, True])
def test_the_batch_that_is_pending_on_leaving_is_neither_counted_nor_failed(
    tmp_path: Path, strategy: Strategy, *, wraps: bool
) -> None:
    model = make_model(1)
    sgd = torch.optim.SGD(model.parameters(), lr=0.05)

    def body(swarm: Swarm) -> None:
        if wraps:
            train(model, murmura.Optimizer(swarm, sgd), steps=3)
            swarm.leave()
        else:
            with attach(sgd, swarm, model=model):
                train(model, sgd, steps=3)

    run = murmura.script_run("test", sgd, strategy) if wraps else run_of(model, strategy, None)
    with mock.patch.object(Divergence, "record") as record:
        play(tmp_path, run, body)
    assert [call.kwargs["finite"] for call in record.call_args_list] == [True] * 3


@pytest.mark.parametrize("strategy", [murmura.Gossip(own_share=0), murmura.DiLoCo(outer_rate=1)])
def test_joiners_derive_the_same_run_id_if_a_float_was_given_as_an_int(strategy: Strategy) -> None:
    model = make_model(1)
    sgd = torch.optim.SGD(model.parameters())
    for run in (run_of(model, strategy), murmura.script_run("test", sgd, strategy)):
        joined = run_from_canonical_bytes_untrusted(run.canonical_bytes(), run.run_id)
        assert joined.run_id == run.run_id
