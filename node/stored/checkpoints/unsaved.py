"""Results that met a full disk, kept in memory until they are stored."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import trio

from murmura.node.errors import NodeError
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.stored.checkpoints.room import Room

log = logging.getLogger(__name__)

Write: TypeAlias = Callable[[], Awaitable[object]]
"""Raises OSError or NodeError if the disk refuses."""


class Results:
    """Results are named for the operator, as in `the best model`. A newer one replaces an older."""

    def __init__(self, room: Room) -> None:
        self._room = room
        self._pending: dict[str, tuple[Write, str]] = {}
        self._failed = trio.Event()
        self._writing = trio.Lock()

    @property
    def unsaved(self) -> dict[str, str]:
        """Name -> why it is not stored."""
        return {name: reason for name, (_, reason) in self._pending.items()}

    @property
    def problem(self) -> str:
        return next((f"{name} is not stored: {why}" for name, why in self.unsaved.items()), "")

    async def store(self, name: str, write: Write) -> None:
        """Write a result now, or else once there is room."""
        async with self._writing:
            await self._attempt(name, write, is_urgent=False)

    def store_small(self, name: str, write: Callable[[], object]) -> None:
        """Like `store`, on the event loop. `write` may be repeated, and must write the latest content."""

        async def repeat() -> None:
            write()

        try:
            write()
        except (OSError, NodeError) as error:
            self.defer(name, repeat, error)

    def defer(self, name: str, write: Write, error: OSError | NodeError) -> None:
        """Take over a write that has failed."""
        reason = error.reason if isinstance(error, NodeError) else error.strerror or str(error)
        if name not in self._pending:
            log.error("%s is not stored, retrying: %s", name, reason)
        self._pending[name] = write, reason
        self._failed.set()

    async def flush(self, *, is_urgent: bool = False) -> bool:
        """Try each pending write once, and return whether none is left."""
        if self._pending:
            async with self._writing:
                for name in list(self._pending):
                    await self._attempt(name, self._pending[name][0], is_urgent=is_urgent)
        return not self._pending

    async def run(self) -> None:
        """Retry until cancelled."""
        while True:
            await self._failed.wait()
            await self._room.retry(self.flush)
            self._failed = trio.Event()

    async def _attempt(self, name: str, write: Write, *, is_urgent: bool) -> None:
        """Leave alone whatever is deferred under the same name meanwhile."""
        before = self._pending.get(name)
        try:
            await self._room.write(write, is_urgent=is_urgent)
        except (OSError, NodeError) as error:
            if self._pending.get(name) is before:
                self.defer(name, write, error)
        else:
            if before is not None and self._pending.get(name) is before:
                del self._pending[name]
                log.info("%s is stored now", name, extra=DISPLAY)
