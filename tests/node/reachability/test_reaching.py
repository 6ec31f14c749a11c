"""Members dial each other back, where they are connected from and nowhere else."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.reachability.reaching import LIBP2P_GREETING, Reaching, tcp_ports
from murmura.protocols.ids import PeerID
from murmura.protocols.network.reach import REACH_SERVICE, Reach, ReachRequest, Way
from murmura.protocols.schema import encode
from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls import Caller, CallError
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import invite_of, open_world

pytestmark = pytest.mark.trio


def seen_at(node: Participation, peers: Mapping[PeerID, str]) -> None:
    """Have a node believe that it is connected to peers at these addresses."""

    async def direct_peers() -> Mapping[PeerID, str]:
        return peers

    node.machine.network = dataclasses.replace(node.machine.network, direct_peers=direct_peers)


@pytest.mark.parametrize(
    ("greeting", "reach"),
    [
        (LIBP2P_GREETING, Reach(Way.DIRECT, 1)),
        (b"220 mail.example.org ESMTP", Reach(Way.RELAYED, 1)),
        (None, Reach(Way.RELAYED, 1)),
    ],
)
def test_a_node_learns_from_members_whether_it_can_be_dialled(
    tmp_path: Path, greeting: bytes | None, reach: Reach, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def greet(stream: trio.SocketStream) -> None:
        assert greeting is not None
        await stream.send_all(greeting)
        with suppress(trio.BrokenResourceError):
            await stream.receive_some(1)

    async def main() -> None:
        async with open_world(tmp_path) as world:
            first = await world.node(run=world.run_file())
            asker = await world.node(join=invite_of(first))
            [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
            port = listener.socket.getsockname()[1]
            if greeting is None:
                await listener.aclose()
            else:
                world.nursery.start_soon(trio.serve_listeners, greet, [listener])
            seen_at(first, {asker.peer_id: "/ip4/127.0.0.1/tcp/1"})
            seen_at(asker, {first.peer_id: "/ip4/127.0.0.1/tcp/1"})
            monkeypatch.setattr(
                asker.machine.host, "addresses", lambda: [f"/ip4/127.0.0.1/tcp/{port}"]
            )
            await Reaching(asker.machine, asker.caller).ask_members()
            assert asker.machine.reach == reach

    trio.run(main)


def test_strangers_have_nobody_dialled(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_world(tmp_path) as world:
            first = await world.node(run=world.run_file())
            stranger = Caller(world.network.join(SeededSigner(1).peer_id), hello=Hello())
            async with trio.open_nursery() as nursery:
                await nursery.start(stranger.run)
                with pytest.raises(CallError, match="wrong-run"):
                    await stranger.call(
                        first.peer_id, REACH_SERVICE, encode(ReachRequest(ports=(1,))), deadline_s=9
                    )
                nursery.cancel_scope.cancel()

    trio.run(main)


def test_the_ports_of_public_addresses_are_asked_about_first() -> None:
    addresses = ["/ip4/10.0.0.1/tcp/1", "/ip4/8.8.8.8/udp/5/quic-v1", "/ip4/8.8.8.8/tcp/2"]
    assert tcp_ports(addresses) == (2, 1)
