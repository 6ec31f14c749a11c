"""Peer discovery through the DHT: announces this node and finds the other participants."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import trio

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.records import run_key
from murmura.protocols.wire.ports import Directory, DirectoryRecord, Host
from murmura.swarm.runtime.waiting import Changes

ANNOUNCED_S: Final = 180.0
"""How long joining peers may still find a crashed peer's record. They contact several peers."""
LOOK_UP_FIRST_S: Final = 0.5
LOOK_UP_EVERY_S: Final = 10.0


class Presence:
    """Announces us under the mode's topic while `value` is set; looks up peers while `searching`.

    Args:
      found: Called with the peers in the DHT and the connected peers, excluding this node.
      records: Called with the raw records, for modes whose records carry data.
    """

    def __init__(
        self,
        host: Host,
        directory: Directory,
        run: RunID,
        topic: str,
        *,
        found: Callable[[Sequence[PeerID]], None] = lambda peers: None,
        records: Callable[[Sequence[DirectoryRecord]], None] = lambda records: None,
    ) -> None:
        self._host = host
        self._directory = directory
        self._key = run_key(run, topic)
        self._found = found
        self._records = records
        self._value: bytes | None = None
        self._searching = True
        self._changed = Changes()
        self._hurry = trio.Event()

    def announce(self, value: bytes | None) -> None:
        """Set the value to announce. None announces that we left."""
        if value != self._value:
            self._value = value
            self._changed.notify()

    def look_now(self) -> None:
        """Schedule an early lookup, after a message from a peer not yet found in the DHT."""
        self._hurry.set()

    def search(self, *, searching: bool) -> None:
        """Start or stop lookups. They are frequent at first for a fast start, then every ten seconds."""
        if searching != self._searching:
            self._searching = searching
            self._changed.notify()

    async def run(self) -> None:
        """Announce and look up until cancelled. The DHT renews announcements automatically."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_announced)
            nursery.start_soon(self._keep_looking)

    async def withdraw(self) -> None:
        """Announce immediately that we left (best effort)."""
        await self._directory.withdraw(self._key)

    async def _keep_announced(self) -> None:
        announced: bytes | None = None
        while True:
            changed = self._changed.upcoming()  # read first: it may change during the DHT write
            value = self._value
            if value is not None and value != announced:
                await self._directory.announce(self._key, value, ANNOUNCED_S)
            elif value is None and announced is not None:
                await self._directory.withdraw(self._key)
            announced = value
            await changed.wait()

    async def _keep_looking(self) -> None:
        pause_s = LOOK_UP_FIRST_S
        while True:
            changed = self._changed.upcoming()
            if not self._searching:
                await changed.wait()
                pause_s = LOOK_UP_FIRST_S
                continue
            records = await self._directory.look_up(self._key)
            connected = await self._host.peers()
            me = self._host.peer_id
            self._records([record for record in records if record.peer != me])
            found = dict.fromkeys([record.peer for record in records] + list(connected))
            self._found([peer for peer in found if peer != me])
            with trio.move_on_after(pause_s):
                await self._hurry.wait()
            self._hurry = trio.Event()
            pause_s = min(LOOK_UP_EVERY_S, 1.5 * pause_s)
