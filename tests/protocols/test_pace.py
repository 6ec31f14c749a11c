"""Totals and speeds from successive tables of the ledger."""

import pytest

from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.pace import Pace
from murmura.protocols.member.contributions.report import Entry

ANN = PeerID(bytes(38))


def pace_of(totals):
    pace = Pace()
    for now_s, total in totals:
        pace.observe(now_s, [Entry(peer=ANN, unconfirmed=total)])
    return pace


def test_a_total_does_not_fall_when_a_report_corrects_it():
    assert pace_of([(0, 10), (10, 50), (20, 40)]).total(ANN) == 50


def test_work_that_a_newcomer_learns_of_is_no_speed():
    totals = [(0, 0), (10, 20), (20, 90_040), (30, 90_060)]
    assert pace_of(totals[:3]).speed(ANN) is None
    assert pace_of(totals).speed(ANN) == 2


@pytest.mark.parametrize("round_s", [1, 30, 1800])
def test_the_speed_is_recent_whatever_the_length_of_a_round(round_s):
    slow = [(n * round_s, n * round_s) for n in range(400)]
    now_s, total = slow[-1]
    fast = [(now_s + n * round_s, total + 5 * n * round_s) for n in range(1, 400)]
    pace = pace_of(slow + fast)
    assert pace.speed(ANN) == 5
    assert not pace.is_idle(fast[-1][0] + round_s, ANN)
    assert pace.is_idle(fast[-1][0] + 100 + 3 * round_s, ANN)


def test_a_pause_does_not_lower_the_speed():
    totals = [(10 * n + 9000 * (n > 5), 20 * n) for n in range(9)]
    assert pace_of(totals).speed(ANN) == 2
