"""Pauses in the calls to one peer, so that the connection to it can be replaced without losing any."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import trio

from murmura.protocols.ids import PeerID

PAUSE_S_MAX: Final = 5.0
"""Maximum time that a call waits for the new connection, whether or not it succeeds."""


class CallPauses:
    """Counts calls per peer and holds back new ones during a pause. Shared by a node's callers."""

    def __init__(self) -> None:
        self._calls: Counter[PeerID] = Counter()
        self._changed = trio.lowlevel.ParkingLot()
        self._call_pauses: dict[PeerID, trio.Event] = {}

    async def none(self, peer: PeerID) -> None:
        """Wait until calls to the peer are not paused."""
        if (over := self._call_pauses.get(peer)) is not None:
            with trio.move_on_after(PAUSE_S_MAX):
                await over.wait()

    @contextmanager
    def call(self, peer: PeerID) -> Iterator[None]:
        """Count the block as a call in flight. A pause waits for it to end."""
        self._calls[peer] += 1
        try:
            yield
        finally:
            self._calls[peer] -= 1
            if not self._calls[peer]:
                del self._calls[peer]
                self._changed.unpark_all()

    @asynccontextmanager
    async def pause(self, peer: PeerID, wait_s: float) -> AsyncIterator[bool]:
        """Hold back new calls to a peer until the block ends.

        Yields:
          Whether the calls in flight were answered within `wait_s`. If not, new calls resume at once.
        """
        if peer in self._call_pauses:
            yield False
            return
        over = self._call_pauses[peer] = trio.Event()
        try:
            with trio.move_on_after(wait_s):
                while self._calls[peer]:
                    await self._changed.park()
            quiet = not self._calls[peer]
            if not quiet:
                self._end(peer, over)
            yield quiet
        finally:
            self._end(peer, over)

    def _end(self, peer: PeerID, over: trio.Event) -> None:
        if self._call_pauses.get(peer) is over:
            del self._call_pauses[peer]
        over.set()
