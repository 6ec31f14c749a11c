"""The sums and the arithmetic of `benchmarks.grpo`."""

from __future__ import annotations

import re

import pytest

from benchmarks.grpo import sums
from benchmarks.grpo.figures import group_seconds, speedup

RISING = (0.3, 0.5, 0.6)
SECONDS = (60.0, 120.0, 240.0)


@pytest.mark.parametrize(("reward", "expected"), [(0.4, 1.41), (0.5, 2), (0.55, 2.83), (0.6, 4)])
def test_the_lone_time_is_interpolated_in_log_steps(reward, expected):
    assert speedup(reward, 60.0, RISING, SECONDS) == {"speedup": expected}


def test_a_reward_outside_the_lone_range_gives_only_a_bound():
    assert speedup(0.2, 80.0, RISING, SECONDS) == {"speedup": None, "speedup_at_most": 0.75}
    assert speedup(0.7, 80.0, RISING, SECONDS) == {"speedup": None, "speedup_at_least": 3}


def test_a_lone_reward_that_falls_again_counts_when_it_is_first_reached():
    assert speedup(0.4, 60.0, (0.3, 0.5, 0.1), SECONDS) == {"speedup": 1.41}
    assert speedup(0.4, 60.0, (0.5, 0.3, 0.6), SECONDS)["speedup_at_most"] == 1


def test_the_group_takes_as_long_as_its_slowest_member_with_its_transfers():
    members = [
        {"cpu_seconds": 70.0, "sent_bytes": 5e6, "received_bytes": 5e6},
        {"cpu_seconds": 65.0, "sent_bytes": 5e6, "received_bytes": 25e6},
    ]
    assert group_seconds(members) == 75


def test_no_pair_of_numbers_occurs_twice_in_any_order():
    every = [*sums.TRAINING, *sums.VALIDATION, *sums.TEST]
    pairs = [frozenset(map(int, re.findall(r"\d+", each.question))) for each in every]
    assert len(set(pairs)) == len(every)
    assert [str(sum(pair)) for pair in pairs] == [each.answer for each in every]
