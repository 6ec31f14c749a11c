"""Where a node's steps part from a run that has resumed from an earlier one."""

from dataclasses import replace
from unittest import mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Beginning, Record
from murmura.swarm.pipeline.recovery.superseded import Superseded, parted_at

BEGAN = Beginning(1, 8), Beginning(3, 20)
NEWEST = Record(index=4096, epoch=3, step=30, began=BEGAN, lead=PeerID(b"lead"), members=())


@pytest.mark.parametrize(
    ("term", "step", "shared"),
    [(0, 8, None), (0, 60, 8), (1, 20, None), (1, 21, 20), (2, 50, 20), (3, 31, None)],
)
def test_a_later_term_supersedes_the_steps_after_its_start(term, step, shared):
    assert parted_at(NEWEST, term, step) == shared


@pytest.mark.parametrize(
    ("reached", "is_undoing", "warns"), [(25, False, True), (25, True, False), (20, False, False)]
)
def test_lost_steps_are_reported_without_a_checkpoint_of_them(reached, is_undoing, warns):
    checkpoints = mock.Mock(abandoned=(), scan=mock.AsyncMock(return_value=[]))
    superseded = Superseded(checkpoints, mock.Mock(), is_undoing=lambda step: is_undoing)

    async def resume():
        superseded.follow(NEWEST, replace(NEWEST, epoch=1, step=reached, began=BEGAN[:1]))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(superseded.run, None)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    trio.run(resume)
    notice = "the run went back 5 steps from step 25; this node has no checkpoint of them"
    assert superseded.warnings == ((notice,) if warns else ())
