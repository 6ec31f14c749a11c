"""Where a node's steps part from a run that has resumed from an earlier one."""

import pytest

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Beginning, Record
from murmura.swarm.pipeline.recovery.superseded import parted_at

BEGAN = Beginning(1, 8), Beginning(3, 20)
NEWEST = Record(index=4096, epoch=3, step=30, began=BEGAN, lead=PeerID(b"lead"), members=())


@pytest.mark.parametrize(
    ("term", "step", "shared"),
    [(0, 8, None), (0, 60, 8), (1, 20, None), (1, 21, 20), (2, 50, 20), (3, 31, None)],
)
def test_a_later_term_supersedes_the_steps_after_its_start(term, step, shared):
    assert parted_at(NEWEST, term, step) == shared
