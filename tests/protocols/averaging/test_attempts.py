"""A result that only an accused member holds is given up, unless it may count already."""

import pytest

from murmura.protocols.averaging.attempts import what_to_begin
from murmura.protocols.averaging.messages import Begin, Promise, Result

ROUND = bytes(32)
RESULT = Result(1, (0, 1, 2, 3, 4), (bytes(32),) * 5)
EMPTY, HELD = Promise(ROUND, 2, 0, None), Promise(ROUND, 2, 1, RESULT)


def begin(promises, accusers):
    troubles = [(accuser, 0) for accuser in accusers]
    return what_to_begin(
        ROUND, 2, dict(enumerate(promises)), members=5, quorum=3, troubles=troubles
    )


def test_the_others_exchange_again_without_a_member_that_delivers_to_nobody():
    assert begin([HELD, EMPTY, EMPTY, EMPTY, EMPTY], (1, 2, 3)) == Begin(ROUND, 2, (1, 2, 3, 4))


@pytest.mark.parametrize(
    ("promises", "accusers"),
    [
        ([HELD, EMPTY, EMPTY, EMPTY, EMPTY], (1, 2, 2)),  # a minority accuses it
        ([HELD, HELD, EMPTY, EMPTY, EMPTY], (2, 3, 4)),  # another member can deliver it
        ([HELD, EMPTY, EMPTY], (1, 2, 3)),  # the two that are not heard may have finished with it
    ],
)
def test_any_other_result_is_taken_over(promises, accusers):
    assert begin(promises, accusers).result == RESULT
