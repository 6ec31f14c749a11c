"""Inbound streams. p2pd makes one connection to our socket for each."""

from __future__ import annotations

import errno
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from murmura.node.machine.p2pd.client import accept_stream
from murmura.node.machine.p2pd.sockets import UnixStream
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.ports import StreamClosedError, StreamHandler

log = logging.getLogger(__name__)

STREAMS_MAX: Final = 1024
"""Concurrent streams over all protocols. swarm.runtime.calls.Guard enforces finer limits."""
_INFO_S_MAX: Final = 5.0
_ACCEPT_RETRY_S: Final = 0.1
_NO_DESCRIPTORS: Final = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}


class InboundStreams:
    """Runs the handler of each stream that arrives at a listening socket, across p2pd restarts."""

    def __init__(self, listener: socket.socket, *, heard_from: Callable[[PeerID], None]) -> None:
        """`heard_from` is called with the peer that opened each stream."""
        self._listener = listener
        self._heard_from = heard_from
        self.handlers: dict[str, StreamHandler] = {}
        self.open = 0
        self.refused = 0

    def listen_on(self, listener: socket.socket) -> None:
        """Switch to this socket, because the previous one's path was removed."""
        self.close()
        self._listener = listener

    def close(self) -> None:
        """Stop accepting streams."""
        if self._listener.fileno() >= 0:
            trio.lowlevel.notify_closing(self._listener.fileno())
            self._listener.close()

    async def accept(self, nursery: trio.Nursery) -> None:
        """Accept streams until closed, running their handlers in `nursery`."""
        while self._listener.fileno() >= 0:
            try:
                sock, _ = self._listener.accept()
            except BlockingIOError:
                with suppress(trio.ClosedResourceError):  # another one has taken its place
                    await trio.lowlevel.wait_readable(self._listener.fileno())
            except OSError as error:
                if error.errno not in _NO_DESCRIPTORS:
                    raise
                log.error("no file descriptors left for streams of peers: open=%d", self.open)
                await trio.sleep(_ACCEPT_RETRY_S)
            else:
                self._take(UnixStream(sock), nursery)

    def _take(self, stream: UnixStream, nursery: trio.Nursery) -> None:
        if self.open >= STREAMS_MAX:
            self.refused += 1
            stream.close()
            return
        self.open += 1
        nursery.start_soon(self._serve, stream)

    async def _serve(self, raw: UnixStream) -> None:
        protocol = "none yet"
        try:
            with trio.move_on_after(_INFO_S_MAX) as scope:
                protocol, stream = await accept_stream(raw)
            if not scope.cancelled_caught:
                self._heard_from(stream.peer)
                await self.handlers[protocol](stream)
        except StreamClosedError:
            log.debug("stream ended: protocol=%s", protocol)
        except Exception:
            log.exception("stream handler failed: protocol=%s", protocol)
        finally:
            self.open -= 1
            raw.close()
