"""When a member stops waiting for the missing ones."""

import pytest

from murmura.protocols.pipeline.recovery.failover import FailoverTimer


def due_at(limit_s, looks, breaks=()):
    timer = FailoverTimer(limit_s)
    for now_s in looks:
        timer.look(now_s, is_waiting=now_s not in breaks)
        if timer.is_due:
            return now_s
    return None


def test_without_a_limit_the_wait_never_ends():
    assert due_at(0, range(1000)) is None


@pytest.mark.parametrize(("breaks", "due_s"), [((), 60), (range(20, 25), 60), (range(20, 50), 110)])
def test_only_a_long_break_restarts_the_wait(breaks, due_s):
    assert due_at(60, range(1000), breaks) == due_s


def test_a_machine_that_wakes_from_sleep_waits_again():
    assert due_at(60, (*range(10), *range(500, 1000))) == 560
