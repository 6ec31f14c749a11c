"""Hands a node's last status to the pages that are open when it exits.

A page keeps one request waiting for it. Polling would miss it, and a hidden tab does not poll.
"""

from __future__ import annotations

import math
from typing import Final

import trio

from murmura.protocols.status.node import NodeStatus

_WAIT_S: Final = 5.0
"""A browser opens six connections to a node, so waiting tabs must take turns."""
_RETURN_S: Final = 3.0
"""How long a page may take to repeat its request."""
_SEND_S: Final = 0.5


class Farewell:
    def __init__(self) -> None:
        self._status: NodeStatus | None = None
        self._is_given = trio.Event()
        self._is_taken = trio.Event()
        self._expected_until_s = -math.inf

    @property
    def is_awaited(self) -> bool:
        return trio.current_time() < self._expected_until_s

    async def take(self) -> NodeStatus | None:
        """Return the last status, or None if the node is still running after a few seconds."""
        self._expected_until_s = trio.current_time() + _WAIT_S + _RETURN_S
        with trio.move_on_after(_WAIT_S):
            await self._is_given.wait()
            self._is_taken.set()
        return self._status

    async def give(self, status: NodeStatus) -> None:
        """Return once the pages have had time to receive it."""
        self._status = status
        self._is_given.set()
        with trio.move_on_after(_RETURN_S):
            await self._is_taken.wait()
        await trio.sleep(_SEND_S)
