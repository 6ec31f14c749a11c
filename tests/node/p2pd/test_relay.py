"""Members reach each other through a third one: over a fake network, and with real p2pds that cannot dial each other."""

from __future__ import annotations

import dataclasses
import os
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing

from murmura.node.machine.host.identity import Identity
from murmura.node.machine.p2pd.hop import HOP, STOP, Status, hop_answer, read_message, stop_connect
from murmura.node.machine.p2pd.host import P2pdHost
from murmura.node.machine.p2pd.relay import Relay
from murmura.protocols.ids import PeerID
from murmura.protocols.network.relaying import RelayLimits
from murmura.protocols.wire.ports import PeerUnreachableError, Stream, StreamClosedError
from murmura.swarm.runtime.calls import Guard, Rates
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner
from testkit.patience import PATIENCE_S
from testkit.swarm.calling import run
from tests.node.p2pd.hosts import options_in

pytestmark = pytest.mark.trio

ASKING, WANTED, RELAYING = (SeededSigner(number).peer_id for number in range(3))
UNREACHABLE = "/ip4/127.0.0.1/tcp/1"
"""Nothing listens there: what a router does to those who dial in."""


class Members(Guard):
    """A guard to which some peers have shown that they are in the run."""

    def __init__(self, *members: PeerID) -> None:
        super().__init__()
        self.members = set(members)

    def has_accepted(self, peer: PeerID) -> bool:
        return peer in self.members


def connect_to(peer: PeerID) -> bytes:
    """Return a request for a circuit: a message of the hop protocol differs from the other one's in its type only."""
    request = bytearray(stop_connect(peer))
    request[2] = 1
    return bytes(request)


class World:
    """Two peers and a relay that is connected to both."""

    def __init__(self, network: MemoryNetwork, relay: Relay) -> None:
        self.asking, self.relay = network.join(ASKING), relay

    async def ask(self) -> tuple[Stream, bytes]:
        stream = await self.asking.open_stream(RELAYING, HOP)
        await stream.send_all(connect_to(WANTED))
        answer = await read_message(stream)
        return stream, bytes([len(answer)]) + answer


@asynccontextmanager
async def world(
    *,
    guard: Guard,
    rates: Rates | None = None,
    relays: bool = True,
    limits: RelayLimits | None = None,
) -> AsyncIterator[World]:
    async def direct_peers() -> Collection[PeerID]:
        return {WANTED, ASKING}

    async def shout_back(stream: Stream) -> None:
        await read_message(stream)
        await stream.send_all(b"\x04\x08\x01\x20\x64")
        while data := await stream.receive_some(1 << 16):
            await stream.send_all(data.upper())

    async with MemoryNetwork.open() as network:
        await network.join(WANTED).serve(STOP, shout_back)
        relay = Relay(
            network.join(RELAYING),
            direct_peers=direct_peers,
            guard=guard,
            rates=rates or Rates(),
            relays=relays,
            limits=limits,
        )
        await relay.start()
        yield World(network, relay)


def test_bytes_go_both_ways_until_one_end_hangs_up() -> None:
    async def main() -> None:
        async with world(guard=Members(ASKING, WANTED)) as w:
            stream, answer = await w.ask()
            assert answer == hop_answer(Status.OK)
            await stream.send_all(b"hello")
            echo = bytearray(5)
            await stream.receive_into(memoryview(echo))
            assert echo == b"HELLO"
            assert w.relay.status() == {"on": True, "circuits": 1, "bytes": 10, "refused": 0}
            await stream.aclose()
            await trio.testing.wait_all_tasks_blocked()
            assert w.relay.status()["circuits"] == 0

    run(main)


@pytest.mark.parametrize(
    ("members", "relays"),
    [((ASKING,), True), ((WANTED,), True), ((), True), ((ASKING, WANTED), False)],
)
def test_strangers_are_refused_and_so_is_everybody_without_relaying(
    members: tuple[PeerID, ...], relays: bool
) -> None:
    async def main() -> None:
        async with world(guard=Members(*members), relays=relays) as w:
            _, answer = await w.ask()
            assert answer == hop_answer(Status.PERMISSION_DENIED)
            assert w.relay.status()["refused"] == 1

    run(main)


def test_relaying_ends_with_the_traffic_allowance() -> None:
    async def main() -> None:
        async with world(guard=Members(ASKING, WANTED), rates=(rates := Rates())) as w:
            stream, _ = await w.ask()
            await trio.testing.wait_all_tasks_blocked()
            rates.is_exhausted = True
            await stream.send_all(b"hello")
            await trio.sleep(1)
            assert w.relay.status()["circuits"] == 0
            assert (await w.ask())[1] == hop_answer(Status.RESOURCE_LIMIT_EXCEEDED)

    run(main)


def test_a_malformed_request_is_blamed_on_its_sender() -> None:
    async def main() -> None:
        guard = Members(ASKING, WANTED)
        async with world(guard=guard) as w:
            stream = await w.asking.open_stream(RELAYING, HOP)
            await stream.send_all(b"\x02\x08\x00")
            assert await read_message(stream) == hop_answer(Status.MALFORMED_MESSAGE)[1:]
            assert guard.faults() == {ASKING: 1}

    run(main)


def test_who_asks_for_nothing_takes_a_strangers_place_and_loses_it_soon() -> None:
    async def main() -> None:
        guard = Members()
        async with world(guard=guard) as w:
            silent = [await w.asking.open_stream(RELAYING, HOP) for _ in range(100)]
            await trio.testing.wait_all_tasks_blocked()
            assert guard.streams_open == guard.limits.strangers_per_origin_max
            await trio.sleep(guard.limits.stranger_s_max + 1)
            assert guard.streams_open == 0
            assert all(stream.readable() for stream in silent), "all have been hung up"

    run(main)


@pytest.mark.parametrize(
    ("rates", "limits"),
    [
        (Rates(upload_bytes_per_s=1e5), RelayLimits()),
        (Rates(), RelayLimits(bytes_per_s_per_peer=1e5)),
    ],
)
def test_what_is_carried_keeps_to_the_limits(rates: Rates, limits: RelayLimits) -> None:
    """A megabyte there at 100 kB/s, of which a quarter of a second may pass at once."""

    async def main() -> None:
        async with world(guard=Members(ASKING, WANTED), rates=rates, limits=limits) as w:
            stream, _ = await w.ask()
            began_s = trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stream.send_all, bytes(1_000_000))
                await stream.receive_into(memoryview(bytearray(1_000_000)))
            assert trio.current_time() - began_s > 9.5

    run(main)


@pytest.fixture
def folder() -> Iterator[Path]:
    """A short path: a unix socket's has at most 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="mu") as name:
        yield Path(name)


@asynccontextmanager
async def unreachable_host(folder: Path) -> AsyncIterator[P2pdHost]:
    """Run a host that others are told a wrong address of."""
    options = dataclasses.replace(options_in(folder), announce=(UNREACHABLE,))
    identity = Identity.load_or_create(options.identity_path)
    async with P2pdHost.open(options, identity.peer_id) as host:
        yield host


@asynccontextmanager
async def homes_and_relay(
    folder: Path, *, relays: bool, members: bool
) -> AsyncIterator[tuple[P2pdHost, P2pdHost]]:
    """Run two hosts that cannot dial each other, and a third one to which both are connected."""
    options = options_in(folder / "relay")
    identity = Identity.load_or_create(options.identity_path)
    async with (
        P2pdHost.open(options, identity.peer_id) as third,
        unreachable_host(folder / "a") as a,
        unreachable_host(folder / "b") as b,
    ):
        guard = Members(a.peer_id, b.peer_id) if members else Guard()
        relay = Relay(
            third, direct_peers=third.direct_peers, guard=guard, rates=Rates(), relays=relays
        )
        await relay.start()
        for host in (a, b):
            await host.connect(third.addresses()[0])
        yield a, b


def test_megabytes_pass_between_two_who_cannot_dial_each_other(folder: Path) -> None:
    """p2pd's own relay would end the connection after 128 KiB."""
    sent = os.urandom(3_000_000)

    async def main() -> None:
        async with homes_and_relay(folder, relays=True, members=True) as (a, b):

            async def send_back(stream: Stream) -> None:
                received = bytearray(len(sent))
                await stream.receive_into(memoryview(received))
                await stream.send_all(received)

            await b.serve("/test/1", send_back)
            stream = await a.open_stream(b.peer_id, "/test/1")
            await stream.send_all(sent)
            back = bytearray(len(sent))
            await stream.receive_into(memoryview(back))
            assert back == sent
            assert b.peer_id in await a.peers()
            assert b.peer_id not in await a.direct_peers()

    _run_for_real(main)


def test_a_peer_that_names_nonsense_as_its_address_is_unreachable_and_no_more(folder: Path) -> None:
    async def main() -> None:
        async with unreachable_host(folder / "a") as a:
            a.remember(WANTED, ["/nonsense", "", "/ip4/300.0.0.1/tcp/1", UNREACHABLE])
            with pytest.raises(PeerUnreachableError):
                await a.open_stream(WANTED, "/test/1")

    _run_for_real(main)


@pytest.mark.parametrize(("relays", "members"), [(False, True), (True, False)])
@pytest.mark.sampled
@pytest.mark.guard
def test_whoever_is_refused_finds_no_other_relay_there(
    folder: Path, relays: bool, members: bool
) -> None:
    async def main() -> None:
        async with homes_and_relay(folder, relays=relays, members=members) as (a, b):
            with pytest.raises((PeerUnreachableError, StreamClosedError)):
                await a.open_stream(b.peer_id, "/ipfs/ping/1.0.0")

    _run_for_real(main)


def _run_for_real(main: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        with trio.fail_after(PATIENCE_S):
            await main()

    trio.run(bounded)
