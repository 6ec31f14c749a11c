"""The DHT, completed by the records of `protocols.network.direct_records`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from murmura.protocols.network.direct_records import DirectRecords
from murmura.protocols.wire.ports import Directory, DirectoryRecord


class DirectDirectory:
    """A protocols.wire.ports.Directory that wraps another. `Timekeeping` sends and receives for it."""

    def __init__(self, directory: Directory, unix_s: Callable[[], float]) -> None:
        self.received = DirectRecords()
        self.announced: dict[str, bytes] = {}
        self.send_now = trio.Event()
        self._directory = directory
        self._unix_s = unix_s

    async def announce(self, key: str, value: bytes, lifetime_s: float) -> bool:
        self.announced[key] = value
        self.send_now.set()
        return await self._directory.announce(key, value, lifetime_s)

    async def withdraw(self, key: str) -> None:
        self.announced.pop(key, None)
        self.send_now.set()
        await self._directory.withdraw(key)

    async def look_up(
        self, key: str, *, first: Callable[[Sequence[DirectoryRecord]], None] | None = None
    ) -> Sequence[DirectoryRecord]:
        found = await self._directory.look_up(key, first=first)
        return self.received.merged(self._unix_s(), key, found)
