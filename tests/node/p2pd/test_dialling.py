"""The ways to a peer are tried one beside the other, each with a head start."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import pytest
import trio

from murmura.node.machine.p2pd.client import P2pdRefusedError
from murmura.node.machine.p2pd.dialling import RELAY_S, Dialler, first_of
from murmura.node.machine.p2pd.known_peers import KnownPeers
from murmura.protocols.ids import PeerID
from testkit.swarm.calling import run

pytestmark = pytest.mark.trio


class Ways:
    """Attempts that take some seconds, and then fail or not."""

    def __init__(self) -> None:
        self.begun: list[tuple[str, float]] = []

    def way(self, name: str, takes_s: float, *, leads: bool) -> Callable[[], Awaitable[None]]:
        async def attempt() -> None:
            self.begun.append((name, trio.current_time()))
            await trio.sleep(takes_s)
            if not leads:
                raise P2pdRefusedError(name)

        return attempt


def test_a_way_that_leads_in_time_is_the_only_one() -> None:
    async def main() -> None:
        ways = Ways()
        await first_of([(ways.way("a", 0.5, leads=True), 1.0), (ways.way("b", 0, leads=True), 0)])
        assert ways.begun == [("a", 0.0)]

    run(main)


def test_the_next_way_begins_when_one_fails_or_takes_too_long() -> None:
    async def main() -> None:
        ways = Ways()
        await first_of(
            [
                (ways.way("refused", 0.2, leads=False), 1.0),
                (ways.way("silent", 9.0, leads=True), 1.0),
                (ways.way("good", 0.5, leads=True), 0.0),
            ]
        )
        assert ways.begun == [("refused", 0.0), ("silent", 0.2), ("good", 1.2)]
        assert trio.current_time() == 1.7

    run(main)


def test_when_no_way_leads_there_the_first_reason_is_told() -> None:
    async def main() -> None:
        ways = Ways()
        with pytest.raises(P2pdRefusedError, match="address"):
            await first_of(
                [
                    (ways.way("address", 3.0, leads=False), 1.0),
                    (ways.way("relay", 0.1, leads=False), 0.0),
                ]
            )
        assert trio.current_time() == 3.0

    run(main)


ME, HOME, *RELAYS = (PeerID(name) for name in (b"me", b"home", b"relay-a", b"relay-b"))
ADDRESS = "/ip4/192.0.2.1/tcp/4001"


class BehindNat:
    """A p2pd whose direct dials time out, and that reaches the peer only through `relay`."""

    def __init__(self, relay: PeerID | None = None) -> None:
        self.relay = relay
        self.dialler = Dialler(self, ME, self.direct_peers)

    async def direct_peers(self) -> dict[PeerID, str]:
        return dict.fromkeys(RELAYS, ADDRESS)

    async def list_peers(self) -> dict[PeerID, list[str]]:
        return {}

    async def connect(self, peer: PeerID, addresses: Sequence[str]) -> None:
        if not any(f"/p2p/{self.relay}/" in address for address in addresses):
            await trio.sleep(5.0)
            raise P2pdRefusedError("timeout")


@pytest.mark.parametrize("relay", RELAYS)
def test_failed_hole_punching_falls_back_to_any_relay(relay: PeerID) -> None:
    async def main() -> None:
        assert not await BehindNat(relay).dialler.punch(HOME, [ADDRESS], relays=True)
        assert trio.current_time() <= RELAY_S

    run(main)


@pytest.mark.parametrize("punches", [False, True])
def test_a_dial_ends_when_that_peer_opens_a_stream(punches: bool) -> None:
    async def main() -> None:
        dialler = BehindNat().dialler

        async def open_streams() -> None:
            for peer in (RELAYS[0], HOME):
                await trio.sleep(0.5)
                dialler.heard_from(peer)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(open_streams)
            if punches:
                await dialler.punch(HOME, [ADDRESS], relays=False)
            else:
                await dialler.dial(HOME, [ADDRESS])
            assert trio.current_time() == 1.0

    run(main)


def test_a_peer_is_remembered_as_relayed_until_it_connects_directly() -> None:
    known = KnownPeers()
    known.saw_connected({HOME: [f"{ADDRESS}/p2p/{RELAYS[0]}/p2p-circuit"]})
    known.saw_connected({})
    assert known.was_relayed(HOME)
    known.saw_connected({HOME: [ADDRESS]})
    assert not known.was_relayed(HOME)
