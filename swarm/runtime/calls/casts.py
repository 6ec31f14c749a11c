"""Outgoing casts: one bounded queue and stream per (peer, service), which preserves their order."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from murmura.protocols.errors import LocalProtocolError, RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.ports import NotServedError, PeerUnreachableError, StreamClosedError
from murmura.swarm.runtime.calls.messages import CallError
from murmura.swarm.runtime.calls.pool import PooledChannel
from murmura.swarm.runtime.calls.traffic import TrafficTable

log = logging.getLogger(__name__)

_PROBLEMS_KEPT: Final = 1024
"""Number of recent failure reasons remembered to avoid logging repeats."""

CastOver = Callable[[PooledChannel | None, PeerID, str, Any], Awaitable[PooledChannel]]
"""(current channel, peer, service, message) -> channel to use next."""


class Outboxes:
    """A Caller's cast queues. A queue and its stream are closed after `idle_s_max` without casts."""

    def __init__(
        self,
        cast_over: CastOver,
        traffic: TrafficTable,
        *,
        waiting_max: int,
        idle_s_max: float,
        send_s_max: float = 20.0,
        unreachable: Callable[[PeerID], None] = lambda peer: None,
    ) -> None:
        """Args:
        unreachable: Called with a peer to which no stream could be opened.
        send_s_max: Send timeout. On expiry, the cast and those queued behind it are dropped.
        """
        self.optional: set[str] = set()
        """The services that a healthy peer may lack."""
        self._cast_over = cast_over
        self._traffic = traffic
        self._waiting_max = waiting_max
        self._idle_s_max = idle_s_max
        self._send_s_max = send_s_max
        self._unreachable = unreachable
        self._nursery: trio.Nursery | None = None
        self._closed = False
        self._queues: dict[tuple[PeerID, str], trio.MemorySendChannel[Any]] = {}
        self._last_problem: dict[tuple[PeerID, str], str] = {}

    @property
    def waiting(self) -> int:
        """Casts queued over all peers."""
        return sum(queue.statistics().current_buffer_used for queue in self._queues.values())

    def open(self, nursery: trio.Nursery) -> None:
        """Start sending from tasks in `nursery`."""
        self._nursery = nursery
        self._closed = False

    def close(self) -> None:
        """Drop all unsent and future casts."""
        self._nursery = None
        self._closed = True
        self._queues.clear()

    def put(self, peer: PeerID, service: str, message: Any) -> None:
        """Queue one cast, or drop and count it when the queue is full, or when we are closing."""
        if self._closed:
            self._traffic.of(service).casts_dropped += 1
            return
        if self._nursery is None:
            raise LocalProtocolError("start Caller.run before casting")
        queue = self._queues.get((peer, service))
        if queue is None:
            queue, waiting = trio.open_memory_channel[Any](self._waiting_max)
            self._queues[peer, service] = queue
            self._nursery.start_soon(self._send_all, peer, service, waiting)
        try:
            queue.send_nowait(message)
        except trio.WouldBlock:
            self._drop(peer, service, 1, "the peer does not read fast enough", logging.WARNING)

    async def _send_all(
        self, peer: PeerID, service: str, waiting: trio.MemoryReceiveChannel[Any]
    ) -> None:
        """Send queued casts in order until the idle timeout."""
        pooled: PooledChannel | None = None
        try:
            while True:
                try:
                    with trio.fail_after(self._idle_s_max):
                        message = await waiting.receive()
                except trio.TooSlowError:
                    if waiting.statistics().current_buffer_used:
                        continue  # a cast arrived just as the timeout expired
                    return
                pooled = await self._send_one(pooled, peer, service, message, waiting)
        finally:
            self._queues.pop((peer, service), None)
            if pooled is not None:
                await pooled.channel.aclose()

    async def _send_one(
        self,
        pooled: PooledChannel | None,
        peer: PeerID,
        service: str,
        message: Any,
        waiting: trio.MemoryReceiveChannel[Any],
    ) -> PooledChannel | None:
        """Send one cast. On failure, drop the whole queue: it is stale by the time the peer returns."""
        try:
            with trio.fail_after(self._send_s_max):
                pooled = await self._cast_over(pooled, peer, service, message)
        except trio.TooSlowError:
            problem = "the peer does not read"
            level = logging.WARNING
        except PeerUnreachableError as error:
            problem = str(error)
            level = _level_of(error)
            if not (isinstance(error, NotServedError) and service in self.optional):
                self._unreachable(peer)
        except (CallError, RemoteProtocolError, StreamClosedError) as error:
            problem = str(error)
            level = _level_of(error)
        else:
            self._traffic.of(service).casts += 1
            self._last_problem.pop((peer, service), None)
            return pooled
        self._drop(peer, service, 1 + _empty(waiting), problem, level)
        if pooled is not None:
            await pooled.channel.aclose()
        return None

    def _drop(self, peer: PeerID, service: str, count: int, problem: str, level: int) -> None:
        self._traffic.of(service).casts_dropped += count
        if self._last_problem.get((peer, service)) == problem:
            return  # a repeating state is logged when its reason changes
        self._last_problem[peer, service] = problem
        if len(self._last_problem) > _PROBLEMS_KEPT:
            del self._last_problem[next(iter(self._last_problem))]
        log.log(
            level,
            "casts dropped: peer=%s service=%s count=%d reason=%s",
            peer,
            service,
            count,
            problem,
        )


def _level_of(error: Exception) -> int:
    """Peers that are loading, amending, leaving or gone are normal, and need no action from a user."""
    if isinstance(error, NotServedError):
        return logging.DEBUG
    if isinstance(error, CallError):
        is_normal = error.code in ("busy", "draining", "wrong-run")
        return logging.INFO if is_normal else logging.WARNING
    return logging.WARNING if isinstance(error, RemoteProtocolError) else logging.INFO


def _empty(waiting: trio.MemoryReceiveChannel[Any]) -> int:
    dropped = 0
    while True:
        try:
            waiting.receive_nowait()
        except (trio.WouldBlock, trio.EndOfChannel):
            return dropped
        dropped += 1
