"""Data order, learning-rate schedules and the shared budget of attached scripts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader, DistributedSampler

import murmura
from murmura.node.commands.script.data_order import reseed
from murmura.node.commands.script.join import Swarm
from murmura.node.commands.script.optimizer import with_shared_budget
from murmura.node.commands.script.schedule import SeekableSchedule, is_step_based
from murmura.node.errors import ConfigError
from testkit.node.script.attaching import STEPS, TOGETHER, make_model, run_of, train
from testkit.node.script.scripts import play

ROWS: Any = list(range(64))
SCHEDULERS: dict[str, Callable[[torch.optim.Optimizer], lr.LRScheduler]] = {
    "lambda": lambda o: lr.LambdaLR(o, lambda step: 1 - step / 20),
    "cosine": lambda o: lr.CosineAnnealingLR(o, 20),
    "one-cycle": lambda o: lr.OneCycleLR(o, 0.1, total_steps=20),
    "sequential": lambda o: lr.SequentialLR(o, [lr.LinearLR(o), lr.ExponentialLR(o, 0.9)], [5]),
    "chained": lambda o: lr.ChainedScheduler([lr.LinearLR(o), lr.ExponentialLR(o, 0.9)]),
}


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1)


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_schedule_can_skip_and_repeat_steps(kind: str) -> None:
    reference, scheduler = (SCHEDULERS[kind](sgd(make_model(1))) for _ in range(2))
    rates = []
    for _ in range(20):
        rates.append(reference.get_last_lr()[0])
        reference.optimizer.step()
        reference.step()
    schedule = SeekableSchedule(scheduler)
    for step in (3, 4, 4, 4, 12, 13, 19):
        schedule.seek(step)
        assert scheduler.optimizer.param_groups[0]["lr"] == rates[step]
        scheduler.step()


def test_a_plateau_scheduler_is_not_step_based() -> None:
    assert not is_step_based(lr.ReduceLROnPlateau(sgd(make_model(1))))


@pytest.mark.parametrize("length", [STEPS // 4, STEPS, 2 * STEPS])
def test_a_schedule_of_any_length_follows_the_run(tmp_path: Path, length: int) -> None:
    model = make_model(1)

    def script(swarm: Swarm) -> None:
        optimizer = sgd(model)
        scheduler = lr.ExponentialLR(optimizer, 0.9)
        with murmura.attach(optimizer, swarm, model=model, steps_done=10) as attached:
            attached.sync_scheduler(scheduler, steps=length)
            for step in range(10, STEPS):
                assert (attached.step, attached.steps) == (step, STEPS)
                train(model, optimizer)
                expected = 0.1 * 0.9 ** (step * length // STEPS)
                assert optimizer.param_groups[0]["lr"] == pytest.approx(expected)
                scheduler.step()
            assert attached.finished

    play(tmp_path, run_of(model, murmura.DiLoCo()), script)


@pytest.mark.parametrize("distributed", [False, True])
def test_the_seed_determines_the_data_order(*, distributed: bool) -> None:
    def order(seed: int) -> list[int]:
        sampler: Any = DistributedSampler(ROWS, 1, 0) if distributed else None
        loader = DataLoader(ROWS, batch_size=4, sampler=sampler, shuffle=not distributed)
        assert reseed(loader, seed)
        return torch.cat(list(loader)).tolist()

    assert order(1) == order(1) != order(2)
    assert sorted(order(2)) == ROWS


def test_only_joining_peers_change_their_order(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def loader() -> DataLoader[int]:
        return DataLoader(ROWS, None, shuffle=True, generator=torch.Generator().manual_seed(7))

    def script(swarm: Swarm) -> list[int]:
        model, ours = make_model(1), loader()
        optimizer = sgd(model)
        with murmura.attach(optimizer, swarm, model=model) as attached:
            attached.shuffle(ours)
            attached.shuffle(DataLoader(ROWS))
            train(model, optimizer, steps=STEPS)
        return list(ours)

    first, second = play(tmp_path, run_of(make_model(1)), script, script)
    assert list(loader()) == first != second
    assert caplog.text.count("no random sampler") == 1


@pytest.mark.slow
def test_peers_share_a_budget(tmp_path: Path) -> None:
    total, models = 240, (make_model(1), make_model(2))
    pair = murmura.DiLoCo(peers_to_start=2, gather_floor_s=20.0)

    def script(model: nn.Module, swarm: Swarm) -> int:
        optimizer, steps = sgd(model), 0
        with murmura.attach(
            optimizer, swarm, model=model, strategy=pair, total_steps=total
        ) as attached:
            while not attached.finished:
                train(model, optimizer, seed=attached.seed + steps)
                steps += 1
            assert attached.step == total
        return steps

    run = run_of(models[0], with_shared_budget(pair, total), total)
    steps = play(tmp_path, run, *(partial(script, model) for model in models))
    assert 0.9 * total <= sum(steps) < 1.5 * total
    assert all(map(torch.equal, models[0].parameters(), models[1].parameters()))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"total_steps": 9, "strategy": TOGETHER}, "chooses local_steps"),
        ({"total_steps": 0}, "positive integer"),
        ({"total_steps": 9, "steps": 9}, "mutually exclusive"),
        ({"total_steps": 9, "strategy": murmura.Gossip()}, "gossip runs cannot"),
    ],
)
def test_an_invalid_budget_is_rejected(options: dict[str, Any], message: str) -> None:
    model = make_model(1)
    with pytest.raises(ConfigError, match=message):
        murmura.attach(sgd(model), model=model, **options)


def test_shards_that_a_script_has_set_up_stay_disjoint():
    shards = [torch.utils.data.DistributedSampler(range(12), 2, rank) for rank in range(2)]
    reseed(shards[1], 7)
    assert sorted([*shards[0], *shards[1]]) == list(range(12))


@pytest.mark.parametrize("kind", ["plain", "distributed", "accelerate"])
def test_orders_differ_by_peer_and_by_rank(kind):
    def order(seed, rank):
        torch.manual_seed(0)
        sampler = DistributedSampler(ROWS, 2, rank) if kind == "distributed" else None
        loader = DataLoader(ROWS, batch_size=4, sampler=sampler, shuffle=sampler is None)
        if kind == "accelerate":
            prepare = pytest.importorskip("accelerate.data_loader").prepare_data_loader
            loader = prepare(loader, num_processes=2, process_index=rank, use_seedable_sampler=True)
        assert reseed(loader, seed, rank, 2)
        return tuple(torch.cat(list(loader)).tolist())

    assert len({order(seed, rank) for seed in (0, 5) for rank in (0, 1)}) == 4
    if kind != "plain":
        assert sorted(order(5, 0) + order(5, 1)) == ROWS
