"""Blocking calls into the event loop from other threads."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import trio

from murmura.moe.calls.errors import BridgeClosedError

Result = TypeVar("Result")


class Bridge:
    """Runs async functions for other threads. Closing it cancels the calls in flight.

    Create it in the event loop, and use `call` from any other thread.
    """

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._scopes: set[trio.CancelScope] = set()
        self._closed = False

    def call(self, fn: Callable[..., Awaitable[Result]], *args: Any) -> Result:
        """Return `await fn(*args)` from the event loop. Raises its errors or BridgeClosedError."""
        try:
            result: Result = trio.from_thread.run(self._run, fn, *args, trio_token=self._token)
            return result
        except (trio.RunFinishedError, trio.Cancelled) as error:
            raise BridgeClosedError("the event loop has ended") from error

    def close(self) -> None:
        """Reject new calls and cancel the waiting ones. Call it in the event loop."""
        self._closed = True
        for scope in self._scopes:
            scope.cancel()

    async def _run(self, fn: Callable[..., Awaitable[Result]], *args: Any) -> Result:
        if self._closed:
            raise BridgeClosedError("the node is leaving the run or restarting its training")
        with trio.CancelScope() as scope:
            self._scopes.add(scope)
            try:
                return await fn(*args)
            finally:
                self._scopes.discard(scope)
        raise BridgeClosedError("the connection to the experts was closed during a call")
