"""Run completions on worker threads: a few at once, and a bounded number waiting."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

import trio

from murmura.node.http.completions.choices import Choice, Piece

_TOKENIZERS: Final = 2
"""Prompts that are tokenized at once. Each takes about 100 times the memory of its text."""


class QueueFullError(Exception):
    """The request queue is full."""


class Scheduler:
    """First come, first served. Only running requests have a cache."""

    def __init__(self, *, parallel: int, queue: int) -> None:
        self.capacity = parallel + queue
        self.admitted = 0
        """Requests that are running or waiting."""
        self._running = trio.Semaphore(parallel)
        self._tokenizers = trio.CapacityLimiter(_TOKENIZERS)

    @asynccontextmanager
    async def run(self, prepare: Callable[[], Sequence[Choice]]) -> AsyncIterator[Sequence[Choice]]:
        """Wait for a request's turn. QueueFullError and errors of `prepare` come without waiting.

        Any task may leave the context, which frees the caches.
        """
        if self.admitted >= self.capacity:
            raise QueueFullError("the queue is full; try again later")
        self.admitted += 1
        try:
            choices = await trio.to_thread.run_sync(prepare, limiter=self._tokenizers)
            async with self._running:
                try:
                    yield choices
                finally:
                    with trio.CancelScope(shield=True):
                        for choice in choices:
                            await trio.to_thread.run_sync(choice.completion.close)
        finally:
            self.admitted -= 1


async def next_piece(choice: Choice) -> Piece:
    """Generate one token of an unfinished choice. Cancellation waits for it."""
    return await trio.to_thread.run_sync(choice.advance)
