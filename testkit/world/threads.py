"""Threads that take turns with the event loop, so that a seed decides their order.

Each thread is a real one, because torch keeps state per thread, and is paired with a trio task. The
task wakes the thread and blocks the event loop until the thread ends or has to wait. The task then
waits in its place. So exactly one thread runs at any time, the virtual clock cannot jump while one
computes, and holding a task also holds its thread.

`threading`'s conditions, events and queues are built on its lock, so replacing the lock covers them.
"""

from __future__ import annotations

import _thread
import contextvars
import itertools
import math
import queue
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import outcome
import trio

_current: Final = threading.local()
_for_the_loop: Final[deque[Callable[[], object]]] = deque()


def is_thread() -> bool:
    return hasattr(_current, "turns")


def wait(function: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
    """From a thread, return `await function(*arguments)`."""
    if not is_thread():
        raise RuntimeError("the event loop would block")
    return _current.turns.wait(partial(function, *arguments))


def spawn(function: Callable[[], object]) -> trio.Event:
    """Start a thread with the caller's context variables. Return the event of its end."""
    turns = _Turns(partial(contextvars.copy_context().run, function))
    start = partial(trio.lowlevel.spawn_system_task, context=contextvars.copy_context())
    _on_the_loop(partial(start, turns.drive))
    return turns.ended


def install() -> None:
    """Make all further threads and locks of this process take turns."""
    ends: dict[threading.Thread, trio.Event] = {}
    numbers = itertools.count()
    send = trio._threads._send_message_to_trio

    def number(thread: threading.Thread) -> int:
        """Replaces the address as a hash: an executor joins its threads in the order of a set."""
        return int(vars(thread).setdefault("_number", next(numbers)))

    def start(thread: threading.Thread) -> None:
        ends[thread] = spawn(thread.run)

    def start_worker(function: Any, deliver: Any, name: str | None = None) -> None:
        spawn(lambda: deliver(outcome.capture(function)))

    def call_the_loop(token: Any, message: Any) -> Any:
        object.__setattr__(message, "queue", queue.SimpleQueue())
        return send(token, message)

    threading.Lock = threading._allocate_lock = _Lock
    threading._CRLock = None
    queue.SimpleQueue = queue._PySimpleQueue
    threading.Thread.__hash__ = number
    threading.Thread.start = start
    threading.Thread.join = lambda thread, timeout=None: wait(_within, ends[thread], timeout)
    threading.Thread.is_alive = lambda thread: thread in ends and not ends[thread].is_set()
    trio._threads._send_message_to_trio = call_the_loop
    trio._threads.start_thread_soon = start_worker  # its cache would share threads between nodes


def _on_the_loop(call: Callable[[], object]) -> None:
    if is_thread():
        _for_the_loop.append(call)
    else:
        call()


async def _within(event: trio.Event, timeout_s: float | None) -> None:
    with trio.move_on_after(math.inf if timeout_s is None or timeout_s < 0 else timeout_s):
        await event.wait()


class _Turns:
    def __init__(self, function: Callable[[], object]) -> None:
        self.ended = trio.Event()
        self._function = function
        self._thread_turn = _thread.allocate_lock()
        self._loop_turn = _thread.allocate_lock()
        self._thread_turn.acquire()
        self._loop_turn.acquire()
        self._request: Callable[[], Awaitable[Any]] | None = None
        self._result: outcome.Outcome[Any] = outcome.Value(None)

    async def drive(self) -> None:
        _thread.start_new_thread(self._main, ())
        while True:
            self._loop_turn.acquire()
            while _for_the_loop:
                _for_the_loop.popleft()()
            if self._request is None:
                break
            self._result = await outcome.acapture(self._request)
            self._thread_turn.release()
        self.ended.set()

    def wait(self, request: Callable[[], Awaitable[Any]]) -> Any:
        self._request = request
        self._loop_turn.release()
        self._thread_turn.acquire()
        return self._result.unwrap()

    def _main(self) -> None:
        _current.turns = self
        try:
            self._function()
        finally:
            self._request = None
            self._loop_turn.release()


class _Lock:
    """A release passes the lock to the longest waiter."""

    def __init__(self) -> None:
        self._is_locked = False
        self._waiters: list[trio.Event] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if not self._is_locked:
            self._is_locked = True
            return True
        if not blocking:
            return False
        self._waiters.append(passed := trio.Event())
        wait(_within, passed, timeout)
        if passed in self._waiters:
            self._waiters.remove(passed)
            return False
        return True

    def release(self) -> None:
        if self._waiters:
            _on_the_loop(self._waiters.pop(0).set)
        else:
            self._is_locked = False

    def locked(self) -> bool:
        return self._is_locked

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    _at_fork_reinit = __init__
