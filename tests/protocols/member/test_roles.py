import pytest

from murmura.protocols.member.roles import (
    Arrangement,
    best_arrangement,
    saved_share,
    seconds_with_joiner,
)


@pytest.mark.parametrize(
    ("options", "best"),
    [
        ([("one", 1, 100), ("two", 2, 60)], "two"),
        ([("two", 2, 97), ("one", 1, 100)], "one"),
        ([("one", 1, 100), ("two", 2, 96), ("three", 3, 92)], "two"),
        ([("kept", 3, 100), ("recut", 4, 60, 10)], "recut"),
        ([("kept", 3, 100), ("recut", 4, 60, 20)], "kept"),
        ([("slow host", 3, 100), ("fast host", 3, 98)], "fast host"),
    ],
)
def test_the_smallest_group_trains_unless_a_larger_one_ends_clearly_sooner(options, best):
    assert best_arrangement(Arrangement(*option) for option in options).layout == best


def test_a_tie_or_a_loss_saves_nothing():
    assert [saved_share(100, seconds) for seconds in (50, 97, 200)] == [0.5, 0, 0]
    assert saved_share(0, 0) == 0


def test_a_joiner_shares_only_the_work_that_remains_once_it_is_ready():
    times = [seconds_with_joiner(100, 50, ready_s) for ready_s in (0, 40, 100, 300)]
    assert times == [50, 70, 100, 100]
    assert seconds_with_joiner(0, 0, 0) == 0
