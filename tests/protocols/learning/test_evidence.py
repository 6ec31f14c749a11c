"""A model is called better or worse only beyond the noise."""

import math
import random
from dataclasses import replace
from unittest import mock

import pytest

from murmura.protocols.learning.answers import Answers, Earlier, GeneralScore, general_text
from murmura.protocols.learning.evidence import LossChange, loss_change
from murmura.protocols.learning.validation import Validation, ValidationHistory
from murmura.protocols.run.overfitting import Overfitting

RISING = (5.5, 3.9, 4.5, 5.5, 7.1)


def test_the_interval_is_that_of_a_paired_t_test():
    change = loss_change([10, 50, 90], [14, 55, 96], terms=6)
    assert (change.before, change.after, change.has_risen) == (25, 27.5, True)
    assert change.noise == pytest.approx(4.303 / math.sqrt(3) / 2, rel=1e-3)
    assert not loss_change([1], [99], 1).has_risen
    assert loss_change([1, 1], [1, math.nan], 2) is loss_change([], [], 0) is None


@pytest.mark.parametrize("rows", [2, 8, 10, 40])
def test_equal_models_differ_once_in_twenty_comparisons(rows):
    rng = random.Random(0)
    samples = ([rng.gauss(1, 0.3) for _ in range(rows)] for _ in range(2000))
    changes = [loss_change([1.0] * rows, sample, rows) for sample in samples]
    assert 70 < sum(change.has_risen or change.has_fallen for change in changes) < 130


@pytest.mark.parametrize(
    ("score", "end"),
    [
        (GeneralScore(3, 3, 0, 3), "(too few questions to tell)"),
        (GeneralScore(32, 24, 20, 4), "(within the noise)"),
        (GeneralScore(32, 24, 19, 8), "(within the noise)"),
        (GeneralScore(32, 24, 19, 5), "after"),
    ],
)
def test_knowledge_is_lost_only_if_losses_outnumber_gains(score, end):
    assert general_text(score).endswith(end)
    assert score.has_fallen == (end == "after")


def judged(losses, rows, earlier=None):
    training = mock.Mock(steps=len(losses) - 1, evaluation_samples=rows)
    history = ValidationHistory(tuple(Validation(*entry) for entry in enumerate(losses)))
    answers = Answers(training.steps, earlier=earlier)
    return Overfitting(mock.Mock(first_step=0, training=training), history, answers)


@pytest.mark.parametrize(
    ("losses", "rows", "step", "is_doubted"),
    [
        (RISING, 20, 1, False),
        (RISING, 19, None, True),
        ((8.0, 4.9, 4.376, 4.517, 4.719, 4.729), 20, None, True),
        ((8.0, 4.9, 4.376, 4.4), 20, None, False),
        ((2.0, 2.2), 20, None, False),
        ((), 20, None, False),
    ],
)
def test_the_curve_decides_only_with_enough_rows_and_points(losses, rows, step, is_doubted):
    found = judged(losses, rows)
    assert (found.better_step, bool(found.warnings)) == (step, bool(step))
    assert ("may be noise" in found.finding) == is_doubted


def test_the_untrained_model_is_never_saved_instead():
    found = judged((1.0, 1.1, 1.2, 1.3), 20)
    assert (found.better_step, len(found.warnings)) == (None, 1)


@pytest.mark.parametrize("rows", [4, 20])
@pytest.mark.parametrize(
    ("after", "has_fewer_right", "step", "words"),
    [
        (3.0, False, 1, "is better"),
        (3.0, True, None, "fewer rows right"),
        (2.4, False, None, "within the noise"),
        (1.0, False, None, "is worse"),
    ],
)
def test_a_paired_comparison_overrules_the_curve(rows, after, has_fewer_right, step, words):
    loss = LossChange(2.0, after, 0.5)
    found = judged(
        RISING, rows, Earlier(step=1, rows=8, loss=loss, has_fewer_right=has_fewer_right)
    )
    assert (found.better_step, bool(found.warnings)) == (step, bool(step))
    assert words in found.finding


@pytest.mark.parametrize(("last", "rows", "is_jump"), [(1, 4, False), (1, 20, True), (9, 4, True)])
def test_a_jump_on_a_few_rows_must_undo_all_training(last, rows, is_jump):
    assert bool(judged((5.0, 0.1, last), rows).jump_problem) == is_jump


def test_the_result_is_the_model_from_before_a_jump_at_the_end():
    assert judged((8.0, 3.0, 2.0, 7.0), 20).result_step == 2


@pytest.mark.parametrize(("losses", "step"), [((8.0, 3.0, 2.0), 2), ((8.0, 9.0), None)])
def test_the_result_of_a_diverged_run_is_its_best_trained_model(losses, step):
    found = judged(losses, 20)
    found.run.training.steps = 100
    assert found.result_step is None
    assert replace(found, history=replace(found.history, diverged_at=3)).result_step == step
