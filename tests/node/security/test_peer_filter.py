"""The outside world without banned peers keeps the contract of the one beneath, and gives them nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from murmura.node.machine.peer_filter import FilteredDirectory, FilteredHost
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.ports import (
    DirectoryRecord,
    Host,
    PeerUnreachableError,
    StreamClosedError,
)
from testkit.fakes.directory import MemoryDht
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner
from testkit.ports.host import PROTOCOL, HostContract, exchange_one_byte

pytestmark = pytest.mark.trio
A, B = SeededSigner(1), SeededSigner(2)


@asynccontextmanager
async def two_hosts(banned: frozenset[PeerID] = frozenset()) -> AsyncIterator[tuple[Host, Host]]:
    """Yield A, which does not hear the banned, and B."""
    async with MemoryNetwork.open() as network:
        yield FilteredHost(network.join(A.peer_id), banned.__contains__), network.join(B.peer_id)


class TestHeardHost(HostContract):
    def two_hosts(self) -> AbstractAsyncContextManager[tuple[Host, Host]]:
        return two_hosts()

    def run_options(self) -> dict[str, Any]:
        return {"clock": MockClock(autojump_threshold=0)}


def test_a_banned_peer_is_not_dialled_called_answered_or_listed() -> None:
    async def main() -> None:
        async with two_hosts(frozenset({B.peer_id})) as (a, b):
            heard: list[bytes] = []

            async def handler(stream: Any) -> None:
                heard.append(await stream.receive_some(1))

            await a.serve(PROTOCOL, handler)
            await b.connect(a.addresses()[0])
            assert list(await a.peers()) == []
            with pytest.raises(PeerUnreachableError, match="banned here"):
                await a.connect(b.addresses()[0])
            with pytest.raises(PeerUnreachableError, match="banned here"):
                await a.open_stream(b.peer_id, PROTOCOL)
            with pytest.raises(StreamClosedError):
                await exchange_one_byte(b, a.peer_id)
            assert heard == []

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_notices_of_a_banned_peer_are_not_heard() -> None:
    async def main() -> None:
        c = SeededSigner(3)
        async with MemoryNetwork.open() as network:
            hosts = [network.join(signer.peer_id) for signer in (A, B, c)]
            heard = FilteredHost(hosts[0], lambda peer: peer == B.peer_id)
            for other in hosts[1:]:
                await other.connect(heard.addresses()[0])
            async with heard.subscribe("topic") as notices:
                await hosts[1].publish("topic", b"liar")
                await hosts[2].publish("topic", b"friend")
                assert (await anext(aiter(notices))).data == b"friend"

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_records_of_a_banned_peer_are_not_read() -> None:
    async def main() -> None:
        dht = MemoryDht()
        await dht.directory(B).announce("key", b"liar", 60.0)
        banned = {B.peer_id}
        directory = FilteredDirectory(dht.directory(A), banned.__contains__)
        first: list[DirectoryRecord] = []
        assert list(await directory.look_up("key", first=first.extend)) == []
        assert first == []
        banned.clear()
        assert [record.value for record in await directory.look_up("key")] == [b"liar"]

    trio.run(main, clock=MockClock(autojump_threshold=0))
