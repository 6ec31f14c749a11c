"""Drives protocol cores with the real clock and network, one event at a time, in order.

The driver makes no decisions: the simulator runs only the cores, so they would go untested.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar, cast

import trio

from murmura.protocols.core import Tick

EventT = TypeVar("EventT")


class Driver(Generic[EventT]):
    """Feeds events to one owner's cores. Use only from the event loop.

    Args:
      handle: Passes an event to its core and performs the effects. Events it feeds are queued.
      wake_at_s: Returns when the next tick is due.
      tick: Ticks the cores that are due. By default, a `Tick` is fed at `wake_at_s`.
    """

    def __init__(
        self,
        *,
        handle: Callable[[EventT], None],
        wake_at_s: Callable[[], float],
        tick: Callable[[float], None] | None = None,
    ) -> None:
        self._handle = handle
        self._wake_at_s = wake_at_s
        self._tick = tick or self._feed_tick
        self._events: deque[EventT] = deque()
        self._open = False
        self._pumping = False
        self._sleeping_until_s = 0.0
        self._kick = trio.Event()

    def feed(self, event: EventT) -> None:
        """Process an event and perform its effects before anything else runs."""
        self._events.append(event)
        self._pump()

    def open(self) -> None:
        """Start processing events, beginning with those already queued."""
        self._open = True
        self._pump()

    async def run(self) -> None:
        """Open the driver and tick the cores when due, until cancelled."""
        self.open()
        try:
            while True:
                now_s = trio.current_time()
                self._tick(now_s)
                self._sleeping_until_s = self._wake_at_s()
                # Never a busy loop, whatever a core asks for.
                with trio.move_on_at(max(self._sleeping_until_s, now_s + 0.01)):
                    await self._kick.wait()
                self._kick = trio.Event()
        finally:
            self._open = False

    def _feed_tick(self, now_s: float) -> None:
        if now_s >= self._wake_at_s():
            self.feed(cast("EventT", Tick(now_s)))

    def _pump(self) -> None:
        if self._pumping or not self._open:
            return
        self._pumping = True
        try:
            while self._events:
                self._handle(self._events.popleft())
        finally:
            self._pumping = False
        if self._wake_at_s() < self._sleeping_until_s:
            self._kick.set()  # a core needs a tick before our next wakeup
