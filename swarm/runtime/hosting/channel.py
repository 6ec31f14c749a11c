"""Messages between two processes that trust each other, over a socket. Does not import torch.

Unlike a collective, a wait on a channel can be interrupted, and ends when the other process does.
"""

from __future__ import annotations

import os
import socket
import threading
import weakref
from multiprocessing.connection import Connection
from typing import Any, Final, TypeAlias

import msgpack

Message: TypeAlias = dict[str, Any]
"""Has the key `kind`."""


class ChannelClosedError(Exception):
    """One end has closed the channel, or its process has ended."""


class Channel:
    """One end of a channel. It owns the socket. Any thread may send, and one may receive."""

    def __init__(self, end: socket.socket) -> None:
        end.settimeout(None)
        self._connection = Connection(end.detach())
        self._sending = threading.Lock()
        _channels.add(self)

    def fileno(self) -> int:
        return self._connection.fileno()

    def send(self, kind: str, **fields: object) -> None:
        """Raises ChannelClosedError."""
        try:
            with self._sending:
                self._connection.send_bytes(msgpack.packb({"kind": kind, **fields}))
        except OSError as error:
            raise ChannelClosedError from error

    def has_message(self, wait_s: float = 0.0) -> bool:
        """Tell whether `receive` would return or raise at once."""
        return self._connection.closed or self._connection.poll(wait_s)

    def receive(self) -> Message:
        """Wait for the next message. Raises ChannelClosedError."""
        try:
            message: Message = msgpack.unpackb(self._connection.recv_bytes())
        except (EOFError, OSError) as error:
            raise ChannelClosedError from error
        return message

    def close(self) -> None:
        self._connection.close()


_channels: Final = weakref.WeakSet[Channel]()


def _close_inherited() -> None:
    """A forked child, such as a data loader's, would otherwise hide the end of its parent."""
    for channel in list(_channels):
        channel.close()


os.register_at_fork(after_in_child=_close_inherited)
