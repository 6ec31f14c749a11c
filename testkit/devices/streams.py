"""The streams of the simulated card. Work is done at once, but a missing wait is an error.

Each stream numbers its work. Work counts as done once a thread has waited for a later event
of that stream. Before that, no other stream may overwrite what the work reads, or read
what the work writes.
"""

from __future__ import annotations

import threading
from concurrent.futures import Future
from contextlib import contextmanager
from weakref import WeakKeyDictionary

_thread = threading.local()
_reads, _writes = WeakKeyDictionary(), WeakKeyDictionary()
"""By memory and stream: the number of the last work that has used it."""


class RaceError(AssertionError):
    """On a GPU, the result would depend on timing."""


class Stream:
    def __init__(self, device=None):
        self.queued = 0
        self.done = 0
        """What some thread has waited for."""

    def synchronize(self):
        self.done = self.queued


DEFAULT = Stream()


def current():
    return getattr(_thread, "stream", DEFAULT)


@contextmanager
def using(stream):
    before, _thread.stream = current(), stream
    try:
        yield
    finally:
        _thread.stream = before


class Event:
    def __init__(self, blocking=False):
        self.stream, self._number = DEFAULT, 0

    def record(self, stream=None):
        self.stream = stream or current()
        self._number = self.stream.queued

    def synchronize(self):
        self.stream.done = max(self.stream.done, self._number)


def queue(name, read=(), written=()):
    """Enter work of the current stream on these memories. Raises RaceError."""
    stream = current()
    for memory in (*read, *written):
        _require_done(_writes.get(memory), f"{name} uses a buffer that another stream still writes")
    for memory in written:
        _require_done(
            _reads.get(memory), f"{name} refills a buffer that another stream still reads"
        )
    stream.queued += 1
    for uses, memories in ((_reads, read), (_writes, written)):
        for memory in memories:
            uses.setdefault(memory, {})[stream] = stream.queued


def _require_done(uses, problem):
    for stream, number in list((uses or {}).items()):
        if stream is not current() and number > stream.done:
            raise RaceError(problem)


class Deferred:
    """An executor whose thread is as slow as can be: it works only when a result is awaited."""

    def __init__(self, *_, **__):
        self._queue = []

    def submit(self, work):
        self._queue.append((future := _Awaited(self._catch_up), work))
        return future

    def _catch_up(self, awaited):
        while not awaited.done():
            future, work = self._queue.pop(0)
            future.set_result(work())


class _Awaited(Future):
    def __init__(self, catch_up):
        super().__init__()
        self._catch_up = catch_up

    def result(self, timeout=None):
        self._catch_up(self)
        return super().result()
