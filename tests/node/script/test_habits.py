"""What people do in notebooks and short scripts: each works, or says what to do."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

from murmura.node.commands.script.attach import attach
from murmura.node.commands.script.join import Swarm
from murmura.node.commands.script.progress import ProgressLine
from murmura.node.errors import NodeError
from murmura.swarm.training.script.thread import GroupStatus
from testkit.node.script.attaching import TOGETHER, alone, make_model, run_of, train
from testkit.node.script.scripts import play


def test_a_cell_that_is_run_twice_changes_nothing_and_closures_step_once(tmp_path: Path) -> None:
    def body(swarm: Swarm, model: nn.Module) -> None:
        sgd = torch.optim.SGD(model.parameters(), lr=0.05)

        def closure() -> float:
            sgd.zero_grad()
            loss = model(torch.ones(1, 4)).square().sum()
            loss.backward()
            return float(loss.detach())

        for _ in range(2):
            attached = attach(sgd, swarm, model=model)
            assert sgd.step(closure) is not None
        assert attached.status()["services"]["collective"]["steps_trained"] == 2
        attached.close()
        attached.close()

    alone(tmp_path, body)


def test_ctrl_c_in_the_middle_leaves_a_loop_that_can_go_on(tmp_path: Path) -> None:
    def body(swarm: Swarm, model: nn.Module) -> None:
        sgd = torch.optim.SGD(model.parameters(), lr=0.05)
        attached = attach(sgd, swarm, model=model)

        def cell() -> None:
            train(model, sgd, steps=3)
            raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            cell()
        train(model, sgd, steps=2)
        assert attached.status()["services"]["collective"]["steps_trained"] == 5
        attached.leave()

    alone(tmp_path, body)


def test_a_swarm_that_was_left_says_what_to_do(tmp_path: Path) -> None:
    def body(swarm: Swarm, model: nn.Module) -> None:
        assert swarm.open() is swarm
        sgd = torch.optim.SGD(model.parameters(), lr=0.05)
        attach(sgd, swarm, model=model).leave()
        with pytest.raises(NodeError, match="this swarm has been closed"):
            attach(sgd, swarm, model=model)

    alone(tmp_path, body)


def test_who_never_met_anybody_is_told(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def body(swarm: Swarm, model: nn.Module) -> None:
        sgd = torch.optim.SGD(model.parameters(), lr=0.05)
        with attach(sgd, swarm, model=model):
            train(model, sgd)

    alone(tmp_path, body)
    assert "no other peer took part" in capsys.readouterr().err


def test_friends_are_told_of_each_other_and_of_the_next_average(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    models = make_model(1), make_model(2)

    def body(place: int) -> Callable[[Swarm], None]:
        def run(swarm: Swarm) -> None:
            sgd = torch.optim.SGD(models[place].parameters(), lr=0.05)
            with attach(sgd, swarm, model=models[place]):
                train(models[place], sgd, steps=11)

        return run

    play(tmp_path, run_of(models[0], TOGETHER, None), body(0), body(1))
    told = capsys.readouterr().err
    assert told.count("murmura: 1 peer connected, the next average is after 7 more steps") == 2
    assert told.count("left with the model that 1 peer had in the last average") == 2


def test_a_line_is_said_when_somebody_comes_or_goes(capsys: pytest.CaptureFixture[str]) -> None:
    line = ProgressLine()
    for peers in (0, 0, 2, 2, 0):
        line.stepped(GroupStatus(peers=peers))
    line.ended(GroupStatus(own_steps=3))
    told = capsys.readouterr().err.splitlines()
    assert [text.partition(",")[0] for text in told] == [
        "murmura: 2 peers connected",
        "murmura: no other peers",
        "murmura: left; our last 3 steps were not averaged into the peers' models",
    ]
