"""Clock skew: the median over peers, so that no single one decides it."""

from __future__ import annotations

import pytest

from murmura.node.machine.host.clock import PEERS_MAX, ClockSkew, WallClock
from murmura.protocols.network.records import SKEW_S_MAX
from testkit.fakes.signer import SeededSigner

PEERS = [SeededSigner(seed).peer_id for seed in range(PEERS_MAX + 3)]


def observe(skew: ClockSkew, index: int, offset_s: float) -> None:
    skew.observe(
        PEERS[index], sent_unix_s=100.0, answered_unix_s=102.0, their_unix_s=101.0 + offset_s
    )


def test_before_anybody_answered_nothing_is_claimed() -> None:
    assert ClockSkew().seconds is None
    assert ClockSkew().problem is None


def test_half_the_round_trip_is_taken_off() -> None:
    skew = ClockSkew()
    observe(skew, 0, 0.0)
    assert skew.seconds == pytest.approx(0)


def test_one_peer_that_lies_does_not_decide() -> None:
    skew = ClockSkew()
    for index, offset_s in enumerate((0.1, 0.2, 3600.0)):
        observe(skew, index, offset_s)
    assert skew.seconds == pytest.approx(0.2)
    assert skew.problem is None


@pytest.mark.parametrize("offset_s", [-300.0, 300.0])
def test_of_three_clocks_only_the_wrong_one_is_blamed(offset_s: float) -> None:
    right, wrong = ClockSkew(), ClockSkew()
    for index in range(2):
        observe(right, index, index * offset_s)
        observe(wrong, index, -offset_s)
    assert (right.seconds, right.problem, right.differing) == (0, None, {PEERS[1]})
    assert "300.0 s" in str(wrong.problem)


def test_a_wrong_clock_that_has_left_no_longer_counts() -> None:
    skew = ClockSkew()
    observe(skew, 0, 300.0)
    skew.forget_departed(PEERS)
    assert skew.problem is not None
    skew.forget_departed(PEERS[1:])
    assert skew.problem is None


def test_a_clock_that_is_off_is_a_problem_with_its_direction() -> None:
    skew = ClockSkew()
    observe(skew, 0, 4.5)
    assert skew.problem is not None
    assert "4.5 s behind" in skew.problem
    observe(skew, 0, -4.5)
    assert skew.problem is not None
    assert "4.5 s ahead of" in skew.problem


@pytest.mark.parametrize("written_after_s", [0.0, 0.5, 4.2])
def test_what_a_slow_answer_explains_is_not_blamed_on_the_clock(written_after_s: float) -> None:
    """Two nodes on one busy machine have one clock; the answer may have been written at any moment of the 4.2 s."""
    skew = ClockSkew()
    skew.observe(
        PEERS[0], sent_unix_s=100.0, answered_unix_s=104.2, their_unix_s=100.0 + written_after_s
    )
    assert skew.problem is None


def test_an_offset_that_no_peer_minds_is_no_problem() -> None:
    skew = ClockSkew()
    for index in range(5):
        skew.observe(
            PEERS[index], sent_unix_s=100.0, answered_unix_s=100.0, their_unix_s=100.0 + SKEW_S_MAX
        )
    assert skew.problem is None


def test_once_our_clock_was_set_old_measurements_say_nothing() -> None:
    skew = ClockSkew()
    observe(skew, 0, 900.0)
    assert skew.problem is not None
    skew.forget()
    assert skew.seconds is None
    assert skew.problem is None


class Machine:
    """Both clocks of one machine, as the test sets them."""

    def __init__(self) -> None:
        self.unix_s = 1_000_000.0
        self.steady_s = 50.0
        self.clock = WallClock(lambda: self.unix_s, lambda: self.steady_s)

    def wait(self, seconds: float) -> None:
        self.unix_s += seconds
        self.steady_s += seconds


@pytest.mark.parametrize("set_by_s", [-900.0, -2.0, 2.0, 900.0, 3e8])
def test_a_clock_that_is_set_is_noticed_once(set_by_s: float) -> None:
    machine = Machine()
    machine.wait(3600.0)
    assert machine.clock.look() is None
    machine.unix_s += set_by_s
    assert machine.clock.look() == pytest.approx(set_by_s)
    machine.wait(3600.0)
    assert machine.clock.look() is None
    assert machine.clock.set_by_s == pytest.approx(set_by_s)


def test_many_small_steps_are_noticed_when_they_come_to_something() -> None:
    machine = Machine()
    told = []
    for _ in range(10):
        machine.unix_s -= 0.6
        told.append(machine.clock.look())
    assert sum(filter(None, told)) == pytest.approx(-5.4)


def test_a_machine_that_slept_counts_as_one_whose_clock_was_set() -> None:
    machine = Machine()
    machine.unix_s += 28_800.0  # the steady clock stands still meanwhile
    assert machine.clock.look() == pytest.approx(28_800.0)


def test_only_the_latest_peers_count() -> None:
    skew = ClockSkew()
    for index in range(len(PEERS)):
        observe(skew, index, float(index))
    assert skew.differing == set(PEERS[3:])
    assert skew.seconds == pytest.approx(2 + PEERS_MAX / 2)
