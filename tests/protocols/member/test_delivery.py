"""How long a member waits for the owner, and when it has its model loaded."""

import math

from murmura.protocols.member.delivery import QUIET_S, Action, Waiting


def test_it_rests_once_no_member_needs_it_and_wakes_for_one():
    waiting = Waiting(0, math.inf, is_resting=False)
    assert waiting.decide(1, is_needed=False) is Action.SERVE
    assert waiting.decide(QUIET_S, is_needed=False) is Action.REST
    assert waiting.decide(1e6, is_needed=True) is Action.SERVE
    assert waiting.decide(1e6 + QUIET_S, is_needed=False) is Action.REST


def test_a_visit_does_not_renew_the_time_limit():
    waiting = Waiting(0, 100, is_resting=True)
    assert waiting.decide(0, is_needed=False) is Action.REST
    assert waiting.decide(10, is_needed=True) is Action.SERVE
    assert waiting.decide(50, is_needed=False) is Action.SERVE
    assert waiting.decide(100, is_needed=False) is Action.GIVE_UP


def test_a_member_that_keeps_asking_doubles_the_time_at_most():
    waiting = Waiting(0, 100, is_resting=True)
    assert waiting.decide(199, is_needed=True) is Action.SERVE
    assert waiting.decide(200, is_needed=True) is Action.GIVE_UP
