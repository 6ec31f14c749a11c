"""Peers whose streams end are asked once more: who is gone is down at once, who is slow is not."""

from __future__ import annotations

import pytest
import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.messages import LEDGER_SERVICE
from murmura.protocols.wire.handshake import protocol_of
from murmura.protocols.wire.ports import Stream
from murmura.swarm.pipeline.recovery.probing import Prober
from testkit.swarm.calling import HELLO, Pair, echo, run, two_nodes

pytestmark = pytest.mark.trio


async def never_answers(stream: Stream) -> None:
    await trio.sleep_forever()


async def asked(pair: Pair, *, may_be_slow: bool) -> list[PeerID]:
    """Return who is down after a look."""
    down: list[PeerID] = []
    async with trio.open_nursery() as nursery:
        doubts = Prober(pair.caller, down=down.append)
        doubts.look_into(pair.there.peer_id, nursery, may_be_slow=may_be_slow)
    return down


def test_who_is_gone_is_down_and_who_is_slow_only_when_a_call_had_failed() -> None:
    async def main() -> None:
        async with two_nodes() as pair:
            await pair.there.serve(protocol_of(LEDGER_SERVICE), never_answers)
            assert await asked(pair, may_be_slow=True) == []
            assert await asked(pair, may_be_slow=False) == [pair.there.peer_id]
            pair.network.crash(pair.there.peer_id)
            assert await asked(pair, may_be_slow=True) == [pair.there.peer_id]

    run(main)


def test_a_service_tells_of_streams_that_end_but_not_of_relayed_ones() -> None:
    async def main() -> None:
        async with two_nodes() as pair:
            ended: list[PeerID] = []
            await pair.serve(echo, ended=ended.append)
            me = pair.here.peer_id
            for relayed in (True, False):
                stream = await pair.open_raw()
                served = pair.network.presence(pair.there.peer_id).connections[me][-1]
                served.relayed = relayed
                await stream.send_all(HELLO)
                await trio.sleep(1.0)
                assert not ended
                await stream.aclose()
                await trio.sleep(1.0)
                assert ended == ([] if relayed else [me])

    run(main)
