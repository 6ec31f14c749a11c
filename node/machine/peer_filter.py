"""Host and DHT wrappers that block all traffic and records of banned or non-allowlisted peers.

They sit between the transport and the rest of the node, so no caller can skip the check.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.wire.ports import (
    Directory,
    DirectoryRecord,
    Host,
    Notice,
    PeerUnreachableError,
    Stream,
    StreamHandler,
)

IsBanned: TypeAlias = Callable[[PeerID], bool]
_WHY: Final = (
    "it is banned here, or not on the run's allowlist; see `murmura bans` and `murmura admit`"
)


class FilteredHost:
    """A protocols.wire.ports.Host that wraps another and filters its peers."""

    def __init__(self, host: Host, is_banned: IsBanned) -> None:
        self._host = host
        self._is_banned = is_banned

    @property
    def peer_id(self) -> PeerID:
        return self._host.peer_id

    def addresses(self) -> Sequence[str]:
        return self._host.addresses()

    async def connect(self, address: str) -> PeerID:
        with suppress(ValueError):  # the host reports the invalid address
            self._check(PeerID.from_text(address.rpartition("/p2p/")[2]))
        return await self._host.connect(address)

    async def disconnect(self, peer: PeerID) -> None:
        await self._host.disconnect(peer)

    async def peers(self) -> Sequence[PeerID]:
        return [peer for peer in await self._host.peers() if not self._is_banned(peer)]

    async def open_stream(self, peer: PeerID, protocol: str) -> Stream:
        self._check(peer)
        return await self._host.open_stream(peer, protocol)

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        async def serve_heard(stream: Stream) -> None:
            if not self._is_banned(stream.peer):
                await handler(stream)

        await self._host.serve(protocol, serve_heard)

    async def publish(self, topic: str, data: bytes) -> None:
        await self._host.publish(topic, data)

    @asynccontextmanager
    async def subscribe(self, topic: str) -> AsyncIterator[AsyncIterator[Notice]]:
        async with self._host.subscribe(topic) as notices:
            yield _FilteredNotices(notices, self._is_banned)

    def _check(self, peer: PeerID) -> None:
        if self._is_banned(peer):
            raise PeerUnreachableError(peer, _WHY)


class _FilteredNotices:
    """Iterates over a topic's messages. Not an async generator, which warns if abandoned early."""

    def __init__(self, notices: AsyncIterator[Notice], is_banned: IsBanned) -> None:
        self._notices = notices
        self._is_banned = is_banned

    def __aiter__(self) -> AsyncIterator[Notice]:
        return self

    async def __anext__(self) -> Notice:
        while True:
            notice = await anext(self._notices)
            if not self._is_banned(notice.peer):
                return notice


class FilteredDirectory:
    """A protocols.wire.ports.Directory that wraps another and filters its records."""

    def __init__(self, directory: Directory, is_banned: IsBanned) -> None:
        self._directory = directory
        self._is_banned = is_banned

    async def announce(self, key: str, value: bytes, lifetime_s: float) -> bool:
        return await self._directory.announce(key, value, lifetime_s)

    async def withdraw(self, key: str) -> None:
        await self._directory.withdraw(key)

    async def look_up(
        self, key: str, *, first: Callable[[Sequence[DirectoryRecord]], None] | None = None
    ) -> Sequence[DirectoryRecord]:
        def first_heard(records: Sequence[DirectoryRecord]) -> None:
            assert first is not None
            if heard := self._heard(records):
                first(heard)

        found = await self._directory.look_up(key, first=None if first is None else first_heard)
        return self._heard(found)

    def _heard(self, records: Sequence[DirectoryRecord]) -> Sequence[DirectoryRecord]:
        return [record for record in records if not self._is_banned(record.peer)]
