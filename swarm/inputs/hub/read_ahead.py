"""Serves single chunks of Hub files from long requests, because the Hub limits their number.

A member asks for chunks almost in order. So a request covers the following chunks too, and stays
open. They are taken from it on demand: the first one is not delayed, and little is wasted if the
member stops.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

import trio

from murmura.protocols.run.files import NamedFile

_REQUEST_CHUNKS: Final = 64
_REQUESTS_MAX: Final = 8
"""Each member that reads at the same time needs one."""
_SKIPPED_MAX: Final = 2
"""A member's calls can overtake each other by this many chunks."""


@dataclass(slots=True, eq=False)
class _Request:
    file: NamedFile
    unread: range
    arriving: Iterator[bytes]
    skipped: dict[int, bytes] = field(default_factory=dict)

    def reaches(self, file: NamedFile, index: int) -> bool:
        is_near = index in self.skipped or index in self.unread[: _SKIPPED_MAX + 1]
        return file == self.file and is_near

    def take(self, index: int) -> bytes:
        """Read up to a chunk, and keep the newest of those that were passed over. Blocks."""
        while index not in self.skipped:
            self.skipped[self.unread.start] = next(self.arriving, b"")
            self.unread = self.unread[1:]
        data = self.skipped.pop(index)
        self.skipped = dict(list(self.skipped.items())[-_SKIPPED_MAX:])
        return data


class ReadAhead:
    """The open requests for one repository. Dropping a request closes its connection.

    Args:
      read: yields a span of a file's bytes in chunks of `chunk_bytes`.
    """

    def __init__(
        self, read: Callable[[NamedFile, range], Iterator[bytes]], chunk_bytes: int
    ) -> None:
        self._read = read
        self._chunk_bytes = chunk_bytes
        self._requests: deque[_Request] = deque(maxlen=_REQUESTS_MAX)
        self._lock = trio.Lock()

    async def chunk(self, file: NamedFile, index: int) -> bytes:
        """Return an unverified chunk of a file. Raises what `read` raises."""
        async with self._lock:
            request = self._claim(file, index)
            data = await trio.to_thread.run_sync(request.take, index, abandon_on_cancel=True)
            if request.unread or request.skipped:
                self._requests.append(request)
            return data

    def _claim(self, file: NamedFile, index: int) -> _Request:
        """A request in use is not listed, so none is reused after a failure or a cancellation."""
        near = [request for request in self._requests if request.reaches(file, index)]
        if near:
            request = max(near, key=lambda each: each.unread.start)
            self._requests.remove(request)
            return request
        size = self._chunk_bytes
        span = range(file.byte_count)[index * size : (index + _REQUEST_CHUNKS) * size]
        return _Request(file, range(index, index + len(span[::size])), self._read(file, span))
