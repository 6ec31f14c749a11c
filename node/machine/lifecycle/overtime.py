"""Extends a shutdown past its deadline while the last checkpoint is being written."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from murmura.swarm.runtime.hosting.progress import chunks_done

_POLL_S: Final = 0.25
_EXTEND_S: Final = 30.0


class Overtime:
    """The time that the last checkpoint may take beyond the drain timeout.

    Args:
      stall_timeout_s: the longest pause between two chunks; flushing gigabytes to disk is one.
      extend: asks the service manager for this many more seconds.
    """

    def __init__(
        self, stall_timeout_s: float = 0.0, extend: Callable[[float], None] = lambda seconds: None
    ) -> None:
        self._stall_timeout_s = stall_timeout_s
        self._extend = extend
        self._chunks: int | None = None
        self._until_s = -math.inf

    async def cover(self, save: Callable[[], Awaitable[None]]) -> None:
        """Write the last checkpoint."""
        self._chunks = chunks_done()
        try:
            await save()
        finally:
            self._chunks = None
            self._until_s = -math.inf

    def is_saving(self) -> bool:
        """Return whether the last checkpoint is being written and has recently made progress."""
        if self._chunks is not None and (chunks := chunks_done()) != self._chunks:
            self._chunks = chunks
            self._until_s = trio.current_time() + self._stall_timeout_s
        return trio.current_time() < self._until_s

    async def wait(self, deadline_s: float) -> None:
        """Wait for `deadline_s` seconds, then until the checkpoint is written or has stalled."""
        await trio.sleep(deadline_s)
        while self.is_saving():
            self._extend(_EXTEND_S)
            await trio.sleep(_POLL_S)
