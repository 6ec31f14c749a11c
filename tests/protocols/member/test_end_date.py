"""The end of a run, given its members' hours."""

import pytest

from murmura.protocols.member.end_date import Worker, in_utc, seconds_to_end
from murmura.protocols.member.pausing import Hours

HOUR = 3600
NIGHT = [Hours(22 * 60, 6 * 60)]
DAY = [Hours(6 * 60, 22 * 60)]


def hours_to_end(left_h, workers, now_h):
    seconds = seconds_to_end(left_h * HOUR, workers, (24 * 20_000 + now_h) * HOUR)
    return seconds and pytest.approx(seconds / HOUR)


def test_without_hours_the_present_speed_holds():
    assert hours_to_end(50, [Worker(is_working=True)], 12) == 50


@pytest.mark.parametrize(("left_h", "end_h"), [(3, 3), (7, 7), (8, 24), (16, 48), (17, 49)])
def test_a_lone_member_advances_only_in_its_hours(left_h, end_h):
    assert hours_to_end(left_h, [Worker(is_working=True, hours=NIGHT)], 23) == end_h


@pytest.mark.parametrize(("speed", "end_h"), [(3.0, 13), (None, 16)])
def test_a_member_that_is_off_now_shortens_the_run_by_its_speed(speed, end_h):
    workers = [Worker(is_working=True, speed=1), Worker(is_working=False, speed=speed, hours=NIGHT)]
    assert hours_to_end(22, workers, 12) == end_h


def test_a_pipeline_advances_only_while_all_stages_have_a_host():
    first = Worker(is_working=True, hours=NIGHT)
    assert hours_to_end(10, [first, Worker(is_working=True, stage=1)], 22) == 26
    assert hours_to_end(10, [first, Worker(is_working=True, stage=1, hours=DAY)], 22) is None


def test_local_hours_are_converted():
    assert in_utc([Hours(60, 24 * 60)], 2 * HOUR) == (Hours(23 * 60, 22 * 60),)
