"""Queues for the tensors that move between this node and each other member.

Tensors that share a slow link all arrive late, and delay heartbeats. In turn, the first arrives
early, and the next stage computes while the others travel.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

import trio

from murmura.protocols.ids import PeerID

_WINDOW_BYTES: Final = 3 << 20
"""Fills 250 Mbit/s at a round trip of 100 ms."""
_TRANSFERS_MIN: Final = 2
"""One uses the link while another waits for its acknowledgement."""
_SLOW_UPLOAD: Final = 2e6 / 8
"""In bytes per second."""


def backlog_s(tensor_bytes: int) -> float:
    """Return how long the tensors in flight to both adjacent stages occupy a slow link."""
    return 2 * _TRANSFERS_MIN * tensor_bytes / _SLOW_UPLOAD


@dataclass(slots=True)
class _Lane:
    turns: trio.CapacityLimiter
    transfers: set[trio.CancelScope] = field(default_factory=set)
    """Those that run or wait."""


class Lanes:
    """One direction's queue for each peer, for tensors of at most `tensor_bytes`."""

    def __init__(self, tensor_bytes: int) -> None:
        self._at_once = max(_TRANSFERS_MIN, _WINDOW_BYTES // max(1, tensor_bytes))
        self._lanes: dict[PeerID, _Lane] = {}
        self._busy_s = 0.0
        self._changed_s = 0.0

    @property
    def busy_seconds(self) -> float:
        """The time so far with at least one transfer."""
        return self._busy_s + (trio.current_time() - self._changed_s if self._lanes else 0.0)

    @asynccontextmanager
    async def turn(self, peer: PeerID, scope: trio.CancelScope) -> AsyncIterator[None]:
        """Wait for a turn, inside `scope`, which `abandon` may cancel."""
        self._account()
        lane = self._lanes.setdefault(peer, _Lane(trio.CapacityLimiter(self._at_once)))
        lane.transfers.add(scope)
        try:
            async with lane.turns:
                yield
        finally:
            self._account()
            lane.transfers.remove(scope)
            if not lane.transfers:
                del self._lanes[peer]

    def abandon(self, is_lost: Callable[[PeerID], bool]) -> None:
        """Cancel all transfers with these peers, so that they do not time out one after another."""
        for peer in filter(is_lost, self._lanes):
            for scope in self._lanes[peer].transfers:
                scope.cancel()

    def _account(self) -> None:
        self._busy_s = self.busy_seconds
        self._changed_s = trio.current_time()
