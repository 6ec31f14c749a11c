"""float16 with loss scaling, and the losses that need float32 on any GPU."""

import math
import random

import pytest
import torch

from murmura.protocols.collective.scores import SAME_DATA
from murmura.swarm.collective.defences.scoring import Scorer
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.hosting.device import needs_float16
from murmura.swarm.training.learner.perturbation import Perturbation
from testkit.swarm.learner.runs import RUN
from tests.devices.card import CARD, NAME
from tests.devices.learners import byte_run, learner_of


@pytest.fixture
def pair(card):
    """A classifier on a T4, and the same on the CPU."""
    card.capability = 7, 5
    return learner_of(RUN, NAME), learner_of(RUN, "cpu")


def change_logits(learner, change):
    return learner.hosted.module.register_forward_hook(lambda module, x, y: change(y))


def step_dtype(learner, reference):
    """Compare a gradient with the CPU's, take a step, and return the precision of that step."""
    seen = []
    reference.replace_parameters(learner.flat.cpu())
    ours, theirs = (each._differentiate(each.batches(0))[1] for each in (learner, reference))
    assert ours.cpu().dist(theirs) < 0.02 * theirs.norm()
    learner.hosted.reset_gradient()
    with change_logits(learner, lambda y: seen.append(y.dtype)):
        assert learner.train_batch().finite
    assert learner.hosted.version
    return seen[-1]


@pytest.mark.parametrize(
    ("name", "capability", "expected"),
    [
        ("Tesla T4", (7, 5), True),
        ("Tesla V100-SXM2-16GB", (7, 0), True),
        ("NVIDIA GeForce RTX 2060", (7, 5), True),
        ("NVIDIA GeForce GTX 1660 Ti", (7, 5), False),
        ("Quadro T1000", (7, 5), False),
        ("Tesla P40", (6, 1), False),
        ("NVIDIA A100", (8, 0), False),
    ],
)
def test_float16_is_for_tensor_cores_without_bfloat16(card, name, capability, expected):
    card.name, card.capability = name, capability
    assert needs_float16(CARD) == expected


def test_it_can_be_turned_off(pair):
    assert step_dtype(learner_of(RUN, NAME, float16=False), pair[1]) == torch.float32


@pytest.mark.parametrize("factor", [1e-6, 1e3], ids=["underflow", "overflow"])
def test_the_scale_keeps_small_and_large_gradients_without_losing_a_step(pair, factor):
    step_dtype(*pair)
    for each in pair:
        each.passes._loss = lambda *arguments, loss=each.task.loss: factor * loss(*arguments)
    assert step_dtype(*pair) == torch.float16
    assert (pair[0].hosted.version, pair[0].warnings) == (2, ())


@pytest.mark.parametrize("steps_before", [0, 1])
def test_a_model_that_overflows_returns_to_float32(pair, steps_before):
    for _ in range(steps_before):
        assert step_dtype(*pair) == torch.float16
    change_logits(pair[0], lambda y: y * 4096 * 4096 / 4096 / 4096)
    assert step_dtype(*pair) == torch.float32
    assert "overflows in float16" in pair[0].warnings[0]


def test_a_model_that_raises_an_error_in_float16_stays_in_float32(pair):
    change_logits(pair[0], lambda y: y.masked_fill(y.isnan(), -1e9))
    assert step_dtype(*pair) == torch.float32
    assert "cannot be converted" in pair[0].warnings[0]


def test_a_model_that_loses_its_accuracy_stays_in_float32(pair):
    change_logits(pair[0], lambda y: y + y.detach() * 100 if y.dtype == torch.float16 else y)
    assert step_dtype(*pair) == torch.float32
    assert "inaccurate" in pair[0].warnings[0]


def test_dropout_is_not_taken_for_inaccuracy(pair):
    factors = iter([1.0, 2.0, 0.1])
    change_logits(pair[0], lambda y: y * next(factors, 1.0))
    assert step_dtype(*pair) == torch.float16


@pytest.mark.parametrize("steps_before", [0, 1])
def test_true_divergence_is_reported_and_not_blamed_on_float16(pair, steps_before):
    for _ in range(steps_before):
        step_dtype(*pair)
    with change_logits(pair[0], lambda y: y * math.nan):
        assert not pair[0].train_batch().finite
    assert step_dtype(*pair) == torch.float16


def test_one_bytes_slopes_are_those_of_float32(card, tmp_path):
    card.capability = 8, 0
    run = byte_run(tmp_path, 'method = "one_byte"')

    def slope(learner):
        origin, batch = learner.flat.to("cpu", copy=True), learner.batches(0)
        plus, minus = (
            learner.perturbed_loss(origin, Perturbation.along(bytes(16), 0, by), batch)
            for by in (1e-3, -1e-3)
        )
        return (plus - minus) / 2e-3

    assert slope(learner_of(run, NAME)) == pytest.approx(slope(learner_of(run, "cpu")), abs=2e-3)
    assert card.product_dtypes == {torch.float32}


def test_spot_checks_ignore_either_sides_precision_and_copy_the_model_six_times(card):
    def sample(positions):
        return reference.batches(positions[0]).take([0])

    def update(member):
        start = member.flat.to("cpu", copy=True)
        member.batches = lambda step: sample([step])
        for _ in range(8):
            member.train_batch()
        return start - member.flat.cpu()

    def wins(verifier, mean, at_once):
        scorer = Scorer(Replica(verifier, RUN.table).outer, verifier, SAME_DATA, random.Random(0))
        card.copied, card.product_dtypes = 0, set()
        return list(scorer.wins(mean, [(n, 8 + n) for n in range(8)], sample, at_once=at_once))

    reference = learner_of(RUN, "cpu")
    expected = wins(reference, update(learner_of(RUN, "cpu")), 1)
    card.capability = 7, 5
    mean = update(learner_of(RUN, NAME))
    assert torch.float16 in card.product_dtypes
    assert wins(reference, mean, 1) == expected
    card.capability = 8, 0
    assert wins(learner_of(RUN, NAME), mean, 8) == expected
    assert sum(expected) > 4
    assert card.product_dtypes == {torch.float32}
    one = sample([0])
    assert card.copied <= 6 * mean.nbytes + 32 * (one.x.nbytes + one.y.nbytes)
