"""A lull begins between two calls, and no call waits for ever."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from murmura.protocols.ids import PeerID
from murmura.swarm.calls.lulls import LULL_S_MAX, Lulls
from tests.fakes.signer import SeededSigner
from tests.swarm.calling import run

pytestmark = pytest.mark.trio

PEER, OTHER = (SeededSigner(number).peer_id for number in range(2))


async def call(lulls: Lulls, peer: PeerID, seconds: float) -> None:
    await lulls.none(peer)
    with lulls.call(peer):
        await trio.sleep(seconds)


def test_a_lull_waits_for_calls_and_calls_wait_for_the_lull() -> None:
    async def main() -> None:
        lulls = Lulls()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, lulls, PEER, 1.0)
            await trio.testing.wait_all_tasks_blocked()
            async with lulls.lull(PEER, wait_s=2.0) as quiet:
                assert quiet
                assert trio.current_time() == 1.0
                nursery.start_soon(call, lulls, PEER, 0.0)
                await trio.sleep(1.0)
                await call(lulls, OTHER, 0.5)
        assert trio.current_time() == 2.5

    run(main)


def test_calls_go_on_when_one_before_them_takes_too_long() -> None:
    async def main() -> None:
        lulls = Lulls()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, lulls, PEER, 100.0)
            await trio.testing.wait_all_tasks_blocked()
            async with lulls.lull(PEER, wait_s=2.0) as quiet:
                assert not quiet
                await call(lulls, PEER, 0.0)
                assert trio.current_time() == 2.0
            nursery.cancel_scope.cancel()

    run(main)


def test_a_lull_that_does_not_end_holds_no_call_for_ever() -> None:
    async def main() -> None:
        lulls = Lulls()
        async with lulls.lull(PEER, wait_s=1.0), lulls.lull(PEER, wait_s=1.0) as second:
            assert not second, "one at a time"
            await call(lulls, PEER, 0.0)
            assert trio.current_time() == LULL_S_MAX

    run(main)
