"""The time for which answers hold back training."""

import math
import random

from murmura.protocols.staged_inference.priority import BURST_S, Priority


def test_endless_answers_and_training_take_equal_turns():
    priority = Priority()
    turn = round(BURST_S)
    granted = [priority.reserve(now_s, math.inf) > 0 for now_s in range(4 * turn)]
    assert granted == 2 * ([True] * turn + [False] * turn)


def test_an_answer_that_ends_early_pays_only_for_its_time():
    priority = Priority()
    priority.reserve(0.0, math.inf)
    assert priority.reserve(4.0, -math.inf) == 0
    assert priority.reserve(5.0, math.inf) == BURST_S - 3


def test_no_pattern_of_requests_gets_more_than_half_of_any_interval_and_a_burst():
    rng = random.Random(0)
    priority = Priority()
    now_s = excess_s = 0.0
    for _ in range(5000):
        gap_s = rng.expovariate(0.5)
        used_s = min(gap_s, priority.reserve(now_s, now_s + rng.choice((0, 1, 10, math.inf))))
        assert excess_s + used_s <= BURST_S + 1e-6
        excess_s = max(0.0, excess_s + used_s - (gap_s - used_s))
        now_s += gap_s
