"""A lull begins between two calls, and no call waits for ever."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.calls.pauses import PAUSE_S_MAX, CallPauses
from testkit.fakes.signer import SeededSigner
from testkit.swarm.calling import run

pytestmark = pytest.mark.trio

PEER, OTHER = (SeededSigner(number).peer_id for number in range(2))


async def call(call_pauses: CallPauses, peer: PeerID, seconds: float) -> None:
    await call_pauses.none(peer)
    with call_pauses.call(peer):
        await trio.sleep(seconds)


def test_a_lull_waits_for_calls_and_calls_wait_for_the_lull() -> None:
    async def main() -> None:
        call_pauses = CallPauses()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, call_pauses, PEER, 1.0)
            await trio.testing.wait_all_tasks_blocked()
            async with call_pauses.pause(PEER, wait_s=2.0) as quiet:
                assert quiet
                assert trio.current_time() == 1.0
                nursery.start_soon(call, call_pauses, PEER, 0.0)
                await trio.sleep(1.0)
                await call(call_pauses, OTHER, 0.5)
        assert trio.current_time() == 2.5

    run(main)


def test_calls_go_on_when_one_before_them_takes_too_long() -> None:
    async def main() -> None:
        call_pauses = CallPauses()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, call_pauses, PEER, 100.0)
            await trio.testing.wait_all_tasks_blocked()
            async with call_pauses.pause(PEER, wait_s=2.0) as quiet:
                assert not quiet
                await call(call_pauses, PEER, 0.0)
                assert trio.current_time() == 2.0
            nursery.cancel_scope.cancel()

    run(main)


def test_a_lull_that_does_not_end_holds_no_call_for_ever() -> None:
    async def main() -> None:
        call_pauses = CallPauses()
        async with (
            call_pauses.pause(PEER, wait_s=1.0),
            call_pauses.pause(PEER, wait_s=1.0) as second,
        ):
            assert not second, "one at a time"
            await call(call_pauses, PEER, 0.0)
            assert trio.current_time() == PAUSE_S_MAX

    run(main)
