"""When training counts as diverged."""

from murmura.protocols.divergence import Divergence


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
