"""The link test finds the speed of each direction."""

import pytest
import trio

from murmura.swarm.runtime.calls.link_test import link_test_wire, time_link, time_upload
from testkit.swarm.calling import run, two_nodes

ROUND_TRIP_S = 0.08


def play(script, delay_s):
    """Run a script against a member whose calls take `delay_s(bytes sent, bytes received)`."""
    ((name, endpoint),) = link_test_wire().items()

    async def answer(incoming):
        sent = sum(len(tensor.data) for tensor in incoming.tensors)
        await trio.sleep(delay_s(sent, incoming.message["byte_count"]))
        return await endpoint.answer(incoming)

    async def main():
        async with two_nodes() as pair:
            await pair.serve(answer, name=name, limits_for=endpoint.limits_for)
            await script(pair.caller, pair.there.peer_id)

    run(main)


def test_each_direction_has_its_own_speed():
    async def script(caller, peer):
        link = await time_link(caller, peer, 1 << 20)
        found = link.round_trip_s, link.upload_bytes_s, link.download_bytes_s
        assert found == pytest.approx((ROUND_TRIP_S, 1e5, 2e6))
        assert await time_upload(caller, peer) == pytest.approx(1e5)

    play(script, lambda sent, received: ROUND_TRIP_S + sent / 1e5 + received / 2e6)


def test_an_upload_errs_low_if_other_traffic_has_delayed_the_empty_calls():
    async def script(caller, peer):
        assert 1e6 < await time_upload(caller, peer) < 5e6

    play(script, lambda sent, received: ROUND_TRIP_S + sent / 2.5e6 if sent else 1.0)
