"""When training counts as diverged."""

import math

import pytest

from murmura.protocols.learning.divergence import Background, Divergence
from murmura.protocols.learning.loss_limits import LossLimits

UNIFORM = math.log(256)


def after(steps, *, halts=True, ends=False):
    """Record steps, `.` for finite and `x` for not."""
    divergence = Divergence(halts=halts)
    for number, step in enumerate(steps, 1):
        divergence.record(finite=step == ".", last=ends and number == len(steps))
    return divergence


def test_occasional_failures_and_a_short_burst_are_tolerated():
    assert not after("...x" * 100, ends=True).problem
    assert not after("." * 50 + "x" * 9).problem


def test_failures_need_not_be_consecutive():
    divergence = after(".x" * 10)
    assert divergence.halted
    assert "10 of the last 20 steps" in divergence.problem


def test_a_short_run_is_judged_at_its_last_step():
    assert not after(".xxx.").halted
    assert after(".xxx.", ends=True).halted


def test_a_retry_lasts_until_the_next_failure():
    divergence = after("x" * 10)
    divergence.retry()
    divergence.record(finite=True)
    assert not divergence.halted
    divergence.record(finite=False)
    assert divergence.halted


def test_a_script_is_reported_but_not_halted_and_can_recover():
    divergence = after("x" * 10 + ".", halts=False)
    assert divergence.problem
    assert not divergence.halted
    assert not after("x" * 10 + "." * 11, halts=False).problem


def verdicts(losses, *, initial=5.574, start=0, diverged_at=None, halts=True):
    """Train to the end. Return a character per step: `.` healthy, `d` diverged, `H` halted."""
    steps, result = start + len(losses), ""
    limits = LossLimits(initial=initial, uniform=UNIFORM)
    divergence = Divergence(halts=halts)
    divergence.resume(Background(steps=steps, limits=limits, diverged_at=diverged_at))
    for step, loss in enumerate(losses, start):
        if not divergence.halted:
            divergence.record(finite=True, loss=loss, first=step == 0, last=step + 1 == steps)
        result += "H" if divergence.halted else "d" if divergence.diverged else "."
    return result


def test_an_exploded_loss_halts_also_a_peer_that_saw_no_other():
    assert verdicts([5.5] + [1e7] * 99).index("H") == 15
    assert verdicts([1e7] * 99, start=50).index("H") == 14


def test_a_collapse_to_uniform_predictions_is_no_recovery():
    assert verdicts([5.574, 5e4, 1.3e7] + [5.5451775] * 5) == ".......H"
    assert verdicts([5.574] + [5.5451775] * 99).index("H") == 15


def test_a_high_loss_is_reported_and_halts_only_at_the_end():
    high = [5.5] + [60.0] * 17
    assert verdicts(high + [3.0] * 4) == "." * 15 + "ddddd.."
    assert verdicts(high) == "." * 15 + "ddH"


def test_a_ruined_pretrained_model_is_judged_by_its_initial_loss():
    assert verdicts([0.5] * 50 + [5.0] * 3, initial=0.5).endswith(".H")


def test_rollbacks_to_a_sound_model_do_not_hide_divergence():
    assert verdicts([5.5, 1e4, 1e7] * 10 + [5.5]).endswith(".H")


def test_steps_without_samples_are_no_evidence():
    assert verdicts([5.5] + [1e7, None, None] * 30).index("H") == 43


@pytest.mark.parametrize(
    ("losses", "options"),
    [
        pytest.param([5.5] + [1e7] * 14 + [3.0] * 3, {}, id="a long spike"),
        pytest.param([3.0] * 9 + [1e3], {}, id="one bad last batch"),
        pytest.param([1e-4] * 30 + [2.5] * 30, {"initial": 1e-4}, id="a very low initial loss"),
        pytest.param([0.01, 9.0, 0.2] * 20, {"initial": 1.0}, id="uneven batches"),
        pytest.param([0.01] * 30 + [6.0] * 30, {"start": 50}, id="others' data averaged in"),
        pytest.param([300.0 - step for step in range(40)], {}, id="a poor initialization"),
        pytest.param([5.55 - step / 1e4 for step in range(99)], {}, id="slowly past uniform"),
        pytest.param([-(2.0**step) for step in range(40)], {"halts": False}, id="negative"),
        pytest.param([0.0] + [500.0] * 30, {"halts": False}, id="a script's growing loss"),
        pytest.param([1e9] * 30, {"halts": False, "start": 9}, id="a script's large loss"),
    ],
)
def test_no_false_alarm(losses, options):
    assert set(verdicts(losses, **options)) == {"."}


def test_a_scripts_exploded_loss_is_only_reported():
    assert verdicts([-2.0] + [1e7] * 17, halts=False) == "." * 15 + "ddd"


def test_a_verdict_outlasts_a_restart_until_training_refutes_it():
    assert verdicts([1e7] * 5, start=20, diverged_at=20) == "HHHHH"
    assert verdicts([3.0] * 5, start=20, diverged_at=20) == "dd..."
    assert verdicts([3.0] * 5, start=20, diverged_at=24) == "HHHHH"


def test_without_validation_the_first_batch_lowers_the_limit_within_bounds():
    assumed = LossLimits(initial=12.0, is_assumed=True)
    assert [assumed.with_first(loss).high for loss in (0.0, 4.0, 20.0)] == [9.0, 11.0, 43.0]


def test_adapters_that_are_worse_than_uniform_predictions_have_a_high_loss():
    assert LossLimits(initial=7.0, uniform=10.8).high == 10.8
    assert LossLimits(initial=11.0, uniform=10.8).high == 14.0
