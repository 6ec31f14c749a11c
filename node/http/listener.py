"""An HTTP listener that bounds the connection count and send time, so clients cannot stall the node."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import trio

CONNECTIONS_MAX: Final = 64
"""Enough for pages, scrapers and a supervisor. Beyond it the oldest is closed, so probes get in."""
SEND_S: Final = 5.0
"""Timeout per response chunk. The server library shields sends from cancellation, so without it a
client that never reads would block shutdown.
"""

CONNECTION: Final[ContextVar[DeadlineStream]] = ContextVar("connection")
"""The connection of the current request."""

_RECEIVED_MAX: Final = 4096


class BoundedListener(trio.abc.Listener["DeadlineStream"]):
    """Accepts from a listener, and closes the oldest connection when there are too many."""

    def __init__(
        self, inner: trio.SocketListener, *, connections_max: int = CONNECTIONS_MAX
    ) -> None:
        self._inner = inner
        self._connections_max = connections_max
        self._open: OrderedDict[DeadlineStream, None] = OrderedDict()
        self.closed_early = 0
        """Connections evicted to make room."""

    @property
    def connections(self) -> int:
        return len(self._open)

    async def accept(self) -> DeadlineStream:
        stream = DeadlineStream(await self._inner.accept(), self._open)
        self._open[stream] = None
        if len(self._open) > self._connections_max:
            self.closed_early += 1
            await trio.aclose_forcefully(next(s for s in self._open if not s.is_protected))
        return stream

    async def aclose(self) -> None:
        """Stop listening, and close what is open, read or not."""
        await self._inner.aclose()
        for stream in list(self._open):
            await trio.aclose_forcefully(stream)


class DeadlineStream(trio.abc.HalfCloseableStream):
    """A connection that is closed if the client stops reading."""

    def __init__(
        self, inner: trio.SocketStream, registry: OrderedDict[DeadlineStream, None]
    ) -> None:
        self._inner = inner
        self._registry = registry
        self.socket = inner.socket
        """The server library asks it for both addresses."""
        self._protections = 0

    @property
    def is_protected(self) -> bool:
        return self._protections > 0

    @contextmanager
    def protected(self) -> Iterator[None]:
        """Keep newer connections from displacing this one."""
        self._protections += 1
        try:
            yield
        finally:
            self._protections -= 1

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        with trio.move_on_after(SEND_S) as scope:
            await self._inner.send_all(data)
        if scope.cancelled_caught:
            await trio.aclose_forcefully(self)
            raise trio.BrokenResourceError("the client does not read")

    async def wait_send_all_might_not_block(self) -> None:
        await self._inner.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        # The library closes from a task that it is cancelling, so closing needs a shield.
        with trio.CancelScope(shield=True):
            await self._inner.send_eof()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        # Read small chunks: the library checks an incomplete request's size only between reads.
        return await self._inner.receive_some(min(max_bytes or _RECEIVED_MAX, _RECEIVED_MAX))

    async def aclose(self) -> None:
        self._registry.pop(self, None)
        await self._inner.aclose()
