"""Two members that cannot dial each other are told by a third one when and where to dial."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.reachability.punching import Punching
from murmura.protocols.ids import PeerID
from murmura.protocols.network.punching import PUNCH_SERVICE, PunchRequest
from murmura.protocols.schema import encode
from murmura.swarm.runtime.calls import CallError
from testkit.node.nodes import World, invite_of, open_world
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.trio

SEEN = {"left": "/ip4/8.8.8.1/tcp/50001", "right": "/ip4/8.8.8.2/udp/50002/quic-v1"}


class Home:
    """A node that listens at port 4001, and what its transport was asked to dial."""

    def __init__(self, node: Participation, patch: pytest.MonkeyPatch) -> None:
        self.node = node
        self.dialled: list[tuple[PeerID, Sequence[str], bool]] = []
        self.asked = trio.Event()
        where = "/ip4/192.168.1.9"
        patch.setattr(
            node.machine.host,
            "addresses",
            lambda: [f"{where}/tcp/4001", f"{where}/udp/4001/quic-v1"],
        )
        node.machine.network = dataclasses.replace(node.machine.network, punch=self.punch)

    async def punch(self, peer: PeerID, addresses: Sequence[str], *, relays: bool) -> bool:
        self.dialled.append((peer, addresses, relays))
        self.asked.set()
        return True


def connect(node: Participation, peers: Mapping[PeerID, str]) -> None:
    async def direct_peers() -> Mapping[PeerID, str]:
        return peers

    node.machine.network = dataclasses.replace(node.machine.network, direct_peers=direct_peers)


async def two_homes(world: World, patch: pytest.MonkeyPatch) -> tuple[Home, Home, Participation]:
    public = await world.node(run=world.run_file())
    left, right = [Home(await world.node(join=invite_of(public)), patch) for _ in range(2)]
    for home in (left, right):
        with trio.fail_after(PATIENCE_S):
            while not public.machine.guard.has_accepted(home.node.peer_id):  # noqa: ASYNC110 - as others see it
                await trio.sleep(0.01)
        connect(home.node, {public.peer_id: "/ip4/8.8.8.8/tcp/4001"})
    connect(public, {left.node.peer_id: SEEN["left"], right.node.peer_id: SEEN["right"]})
    return left, right, public


@pytest.mark.parametrize("again", [False, True])
def test_both_ends_dial_where_the_third_one_sees_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, again: bool
) -> None:
    async def main() -> None:
        async with open_world(tmp_path) as world:
            left, right, _ = await two_homes(world, monkeypatch)
            found = await Punching(left.node.machine, left.node.caller).introduce(
                right.node.peer_id, again=again
            )
            assert found == (SEEN["right"], "/ip4/8.8.8.2/tcp/4001")
            with trio.fail_after(PATIENCE_S):
                await right.asked.wait()
            where = ("/ip4/8.8.8.1/udp/4001/quic-v1", "/ip4/8.8.8.1/tcp/4001")
            assert right.dialled == [(left.node.peer_id, where, False)]

    trio.run(main)


def test_a_relayed_connection_is_replaced_between_two_calls_or_not_at_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with open_world(tmp_path) as world:
            left, right, _ = await two_homes(world, monkeypatch)
            punching = Punching(left.node.machine, left.node.caller)
            with right.node.machine.call_pauses.call(left.node.peer_id):
                await punching.try_again(right.node.peer_id)
            assert not left.dialled
            assert not right.dialled
            await punching.try_again(right.node.peer_id)
            assert [relays for _, _, relays in left.dialled] == [True]

    trio.run(main)


def test_a_peer_that_cannot_introduce_is_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with open_world(tmp_path) as world:
            left, right, public = await two_homes(world, monkeypatch)
            unconnected = await world.node(join=invite_of(public))
            connect(unconnected, {})
            order = [unconnected.peer_id, public.peer_id]
            monkeypatch.setattr(
                "murmura.node.machine.reachability.punching.relays_between", lambda *_: order
            )
            assert await Punching(left.node.machine, left.node.caller).introduce(
                right.node.peer_id, again=True
            )

    trio.run(main)


def test_nobody_has_a_node_dial_itself(tmp_path: Path) -> None:
    async def main() -> None:
        async with open_world(tmp_path) as world:
            first = await world.node(run=world.run_file())
            other = await world.node(join=invite_of(first))
            for peer in (first.peer_id, other.peer_id):
                request = encode(PunchRequest(peer=peer, addresses=()))
                with pytest.raises(CallError, match="no peer to dial"):
                    await other.caller.call(first.peer_id, PUNCH_SERVICE, request, deadline_s=9)

    trio.run(main)
