"""Waiting for a change, and for the next attempt."""

from __future__ import annotations

import trio


class Changes:
    """An event that recurs. A `trio.Event` can be set only once."""

    def __init__(self) -> None:
        self._next = trio.Event()

    def notify(self) -> None:
        """Wake all tasks that wait."""
        self._next.set()
        self._next = trio.Event()

    async def wait(self) -> None:
        await self._next.wait()

    def upcoming(self) -> trio.Event:
        """Return the next change, for a task that must not miss it while it awaits something else."""
        return self._next


class GrowingPause:
    """Exponential backoff for a loop, which does the waiting itself."""

    def __init__(self, *, first_s: float, longest_s: float) -> None:
        self._first_s = first_s
        self._longest_s = longest_s
        self.seconds = first_s

    def double(self) -> None:
        self.seconds = min(2 * self.seconds, self._longest_s)

    def reset(self) -> None:
        self.seconds = self._first_s
