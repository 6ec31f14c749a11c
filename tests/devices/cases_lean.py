"""A mixture with 16-bit experts."""

import gc

import pytest
import torch

from murmura.node.stored.forecast.memory import forecasts
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.training.learner.task import open_task
from murmura.swarm.training.learner.workers.opening import open_learner
from testkit.swarm.huggingface.lean import lean_run, learner_of, momentum_vector, with_optimizer
from tests.devices.card import NAME

FAST = Speedups(fused=True, float16=True)


@pytest.mark.parametrize(
    ("capability", "error"), [((6, 1), 0.02), ((7, 5), 0.02), ((8, 0), 0.3), ((9, 0), 0.3)]
)
def test_steps_and_a_round_follow_the_cpu(card, tmp_path, capability, error):
    card.capability = capability
    run = lean_run(tmp_path, num_experts_per_tok=4)  # rounding cannot change the routing
    on_cpu, on_card = (
        Replica(learner_of(run, device=device, speedups=FAST), run.table)
        for device in ("cpu", NAME)
    )
    losses = [replica.train(0).loss for replica in (on_cpu, on_card)]
    assert losses[1] == pytest.approx(losses[0], rel=0.01)
    expected = momentum_vector(on_cpu.learner)
    assert momentum_vector(on_card.learner).dist(expected) < error * expected.norm()
    mean = on_card.propose(0)
    assert torch.cosine_similarity(mean, on_cpu.propose(0), dim=0) > 0.8
    for replica in (on_cpu, on_card):
        replica.apply(0, mean, History(1, members=(b"a", b"b")), overlapped=False, last=False)
    assert torch.equal(*(spool.clone(each.learner.flat, None) for each in (on_cpu, on_card)))
    assert on_card.evaluate().loss == pytest.approx(on_cpu.evaluate().loss, rel=0.01)
    on_cpu.learner.load(on_card.learner.snapshot()[1], trained=1)
    assert torch.equal(momentum_vector(on_cpu.learner), momentum_vector(on_card.learner))


def test_a_step_waits_no_more_often_with_more_experts(card, tmp_path):
    card.require_simulation()
    card.capability = 8, 0

    def waits(experts):
        learner = learner_of(lean_run(tmp_path / str(experts), num_experts=experts), device=NAME)
        before = card.waits
        assert learner.train_batch().finite
        return card.waits - before

    for experts in (4, 32):
        (tmp_path / str(experts)).mkdir()
    assert waits(32) == waits(4) > 0


def test_a_step_takes_half_the_memory_of_float32_and_a_round_stays_in_the_forecast(card, tmp_path):
    card.require_simulation()
    card.capability = 8, 0
    run = lean_run(tmp_path, num_experts=16, moe_intermediate_size=128, num_hidden_layers=8)

    def peaks(run):
        before = card.peak = card.used
        replica = Replica(learner_of(run, device=NAME, speedups=FAST), run.table)
        assert replica.train(0).finite
        of_step = card.peak - before
        replica.apply(0, replica.propose(0), History(1), overlapped=True, last=False)
        return of_step, card.peak - before

    (part,) = forecasts(run)
    of_step, of_round = peaks(run)
    assert of_round <= part.device_bytes + part.activation_bytes_max
    gc.collect()
    assert of_step < peaks(with_optimizer(run, expert_bits=32))[0] / 2


def test_of_all_cards_it_takes_one(card, tmp_path, caplog):
    card.require_simulation()
    run = lean_run(tmp_path)
    card.count = 2
    task = open_task(run)
    learner = open_learner(run, task, task.batches(0, salt=b""), "all", seed=0, spare_bytes=None)
    assert (learner.workers, str(learner.flat.device)) == (None, NAME)
    assert "16-bit experts train on one device" in caplog.text
