"""When a host sends the pieces of its copies."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from murmura.protocols.pipeline.copies.messages import PieceWanted
from murmura.swarm.pipeline.copies.transfer import Uploads
from testkit.protocols.pipeline.copies import OTHER, copy_of

STORED = SimpleNamespace(read=lambda offset, size: bytes(size))


@pytest.mark.parametrize("pacing_ends", [False, True])
def test_a_piece_waits_for_its_turn_only_while_uploads_are_paced(pacing_ends):
    async def pacing_ended():
        await trio.sleep(1 if pacing_ends else 1e6)

    async def two_pieces_s():
        uploads = Uploads(limit=1000)
        wanted = PieceWanted(replace(copy_of(0), byte_count=1 << 20), 0)
        for _ in range(2):
            await uploads.piece(OTHER, STORED, wanted, paced=True, pacing_ended=pacing_ended)
        return trio.current_time()

    seconds = trio.run(two_pieces_s, clock=MockClock(autojump_threshold=0))
    assert (seconds > 100) != pacing_ends
