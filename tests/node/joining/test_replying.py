"""When a node that is alone offers a reply code."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from murmura.node.daemon.joining import replying


@pytest.mark.parametrize(("has_had_peer", "offers"), [(False, 1), (True, 0)])
def test_a_connection_between_two_turns_makes_a_code_unnecessary(has_had_peer, offers, monkeypatch):
    advice = []
    monkeypatch.setattr(replying, "_advise", lambda *arguments: advice.append(arguments))

    async def nobody():
        return []

    async def refresh():
        host.addresses = lambda: current

    current = ["/ip4/192.0.2.1/tcp/4001"]
    host = SimpleNamespace(addresses=lambda: ["/ip4/192.168.1.10/tcp/4001"], peers=nobody)
    machine = SimpleNamespace(
        host=host,
        network=SimpleNamespace(refresh_addresses=refresh),
        peer_id=None,
        pausing=SimpleNamespace(is_resting=False),
    )
    membership = SimpleNamespace(
        addresses=["inviter"], targets=lambda _: (), followers=(), first=False
    )

    async def wait():
        was_connected = trio.Event()
        with trio.move_on_after(600):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(replying.wait_to_be_dialled, machine, membership, was_connected)
                await trio.sleep(replying.OPEN_FIRST_S + 1)
                if has_had_peer:
                    was_connected.set()

    trio.run(wait, clock=MockClock(autojump_threshold=0))
    assert [addresses for _, addresses, _ in advice] == [current] * offers
