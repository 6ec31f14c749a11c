"""The RPC client: calls, which get one response, and casts, which get none."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import FrameKind, Limits, encode_frame
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import encode
from murmura.protocols.wire.handshake import (
    check_release,
    decode_error_reply_untrusted,
    decode_welcome_untrusted,
    protocol_of,
    with_proof,
)
from murmura.protocols.wire.ports import Host, StreamClosedError
from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls.casts import Outboxes
from murmura.swarm.runtime.calls.channel import SMALL_BYTES, Channel, FrameHead
from murmura.swarm.runtime.calls.deadline import ProgressDeadline
from murmura.swarm.runtime.calls.guard import UNHURRIED, Guard
from murmura.swarm.runtime.calls.messages import Answer, CallError, CallTimeoutError, WireTensor
from murmura.swarm.runtime.calls.pauses import CallPauses
from murmura.swarm.runtime.calls.pool import ChannelPool, PooledChannel
from murmura.swarm.runtime.calls.rates import UNLIMITED, Rates
from murmura.swarm.runtime.calls.traffic import Traffic, TrafficTable

_SWEEP_S: Final = 15.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CallerStatistics:
    """Counters of outgoing requests since the node started."""

    services: Mapping[str, Traffic]
    streams_open: int
    casts_waiting: int


class Caller:
    """Calls peers' services under one Hello. Use only from the event loop.

    Calls work immediately; casts need `run` to be running in a nursery.
    """

    def __init__(
        self,
        host: Host,
        *,
        hello: Hello,
        limits: Limits | None = None,
        run_key: bytes | None = None,
        guard: Guard | None = None,
        rates: Rates = UNLIMITED,
        call_pauses: CallPauses | None = None,
        streams_per_peer_max: int = 16,
        idle_s_max: float = 60.0,
        casts_waiting_max: int = 256,
    ) -> None:
        """Args:
        hello: Identifies our run. With a `run_key`, its `proof` is filled in for each stream.
        guard: The node's shared Guard, which counts protocol violations.
        call_pauses: The node's shared instance, if it has several callers.
        idle_s_max: Idle timeout of a stream. Must be shorter than that of the services.
        casts_waiting_max: Queue size per peer and service. Further casts are dropped and counted.
        """
        self._host = host
        self._hello = hello
        self._run_key = run_key
        self._limits = limits or Limits()
        self.guard = guard or Guard()
        """Counts the protocol violations found in responses."""
        self._rates = rates
        self._call_pauses = call_pauses or CallPauses()
        self._traffic = TrafficTable()
        self._pool = ChannelPool(
            self._open_channel, streams_per_peer_max=streams_per_peer_max, idle_s_max=idle_s_max
        )
        self._outboxes = Outboxes(
            self._cast_over,
            self._traffic,
            waiting_max=casts_waiting_max,
            idle_s_max=idle_s_max,
            unreachable=lambda peer: self.on_unreachable(peer),
        )
        self.on_unreachable: Callable[[PeerID], None] = lambda peer: None
        """Called with each peer that a cast could not reach."""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send casts and close idle streams until cancelled. `await nursery.start(caller.run)`."""
        try:
            async with trio.open_nursery() as nursery:
                self._outboxes.open(nursery)
                task_status.started()
                try:
                    while True:
                        await trio.sleep(_SWEEP_S)
                        await self._pool.close_idle()
                finally:
                    self._outboxes.close()  # first, since a closing nursery cannot send
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        """Close the idle streams. `run` does this on exit."""
        await self._pool.close_idle(older_than_s=-1.0)

    async def call(
        self,
        peer: PeerID,
        service: str,
        message: Any,
        tensors: Sequence[WireTensor] = (),
        *,
        deadline_s: float,
        into: Sequence[memoryview] = (),
        rate_min: float = math.inf,
        progress: ProgressDeadline | None = None,
    ) -> Answer:
        """Call a peer and wait up to `deadline_s` seconds for the response.

        The tensors' memory must not change until this returns or raises.

        Args:
          into: Buffers for the response tensors; allocated if omitted. A size mismatch is a violation.
          rate_min: Bytes per second at which progress extends the deadline (`ProgressDeadline`).
          progress: A deadline around this call, which progress extends instead.

        Raises:
          CallError: The peer refused the request or the stream.
          CallTimeoutError: No response in time. The request may or may not have been executed.
          StreamClosedError: The stream broke before the response. The outcome is also unknown.
          PeerUnreachableError: No stream could be opened. The request was not executed.
          RemoteProtocolError: The response violated the protocol. Already counted against the peer.
        """
        traffic = self._traffic.of(service)
        traffic.calls += 1
        deadline = ProgressDeadline(deadline_s, rate_min)
        if progress is None and rate_min < math.inf:
            progress = deadline
        try:
            with deadline.scope:
                await self._call_pauses.none(peer)
                with self._call_pauses.call(peer):
                    return await self._call(peer, service, message, tensors, into, progress)
            raise trio.TooSlowError
        except trio.TooSlowError as error:
            traffic.failures += 1
            raise CallTimeoutError(peer, service, deadline_s) from error
        except RemoteProtocolError as error:
            traffic.failures += 1
            self.guard.fault(peer, error)
            raise
        except Exception:
            traffic.failures += 1
            raise

    def is_busy(self, peer: PeerID) -> bool:
        """Return whether a call to this peer would have to wait for a free stream."""
        return self._pool.is_full(peer)

    async def cast(self, peer: PeerID, service: str, message: Any) -> None:
        """Send a one-way message. Never waits for the network.

        Casts to one (peer, service) arrive in order or not at all. They are dropped and counted if
        the peer is unreachable or does not read.
        """
        self.cast_nowait(peer, service, message)
        await trio.lowlevel.checkpoint()

    def cast_nowait(self, peer: PeerID, service: str, message: Any) -> None:
        """Synchronous version of `cast`. `message` is plain data or a dataclass."""
        self._outboxes.put(peer, service, encode(message))

    def mark_optional(self, service: str) -> None:
        """Do not report a peer to `on_unreachable` only because it lacks this service."""
        self._outboxes.optional.add(service)

    def statistics(self) -> CallerStatistics:
        return CallerStatistics(
            services=self._traffic.snapshot(),
            streams_open=self._pool.streams_open,
            casts_waiting=self._outboxes.waiting,
        )

    async def _call(
        self,
        peer: PeerID,
        service: str,
        message: Any,
        tensors: Sequence[WireTensor],
        into: Sequence[memoryview],
        progress: ProgressDeadline | None,
    ) -> Answer:
        pooled = await self._send_request(peer, service, message, tensors, progress)
        try:
            answer = await self._receive_answer(pooled, into)
        except _RefusedRequest as refused:
            self._pool.give_back(pooled)
            raise refused.error from None
        except BaseException:
            await self._pool.discard(pooled)
            raise
        self._pool.give_back(pooled)
        return answer

    async def _send_request(
        self,
        peer: PeerID,
        service: str,
        message: Any,
        tensors: Sequence[WireTensor],
        progress: ProgressDeadline | None,
    ) -> PooledChannel:
        """Acquire a channel, send a request on it and return the channel."""
        for fresh in (False, True):
            pooled = await self._pool.take(peer, service, fresh=fresh)
            pooled.channel.deadline = progress
            try:
                await self._send(pooled, FrameKind.REQUEST, message, tensors)
                return pooled
            except BaseException as error:
                await self._pool.discard(pooled)
                # A stale stream to a restarted peer. A partially sent request was not executed, so it
                # can be sent again.
                if not (pooled.reused and isinstance(error, StreamClosedError)):
                    raise
        raise AssertionError("a fresh channel is never a reused one")

    async def _send(
        self,
        pooled: PooledChannel,
        kind: FrameKind,
        message: Any,
        tensors: Sequence[WireTensor] = (),
    ) -> None:
        """Send a frame, preceded by our HELLO on a new stream.

        A large body waits for the welcome, so that a refusal costs a round trip and not an upload.
        """
        lead = pooled.lead
        pooled.lead = b""
        if lead and sum(tensor.data.nbytes for tensor in tensors) > SMALL_BYTES:
            await pooled.channel.send_raw(lead)
            await self._receive_welcome(pooled)
            lead = b""
        await pooled.channel.send(kind, message, tensors, lead=lead)

    async def _receive_answer(self, pooled: PooledChannel, into: Sequence[memoryview]) -> Answer:
        await self._receive_welcome(pooled)
        head = await pooled.channel.receive_head()
        if head.kind is FrameKind.ERROR:
            error = _call_error(pooled.peer, head)
            if error.code == "bad-request":
                raise error  # the peer can no longer find the start of our next frame
            raise _RefusedRequest(error)
        if head.kind is not FrameKind.REPLY:
            raise RemoteProtocolError(
                f"a {head.kind.name} frame where a REPLY was due", pooled.peer
            )
        return Answer(head.message, await pooled.channel.receive_body(head, into))

    async def _receive_welcome(self, pooled: PooledChannel) -> None:
        """Read the peer's reply to our HELLO, once per stream."""
        if pooled.welcomed:
            return
        head = await pooled.channel.receive_head()
        if head.kind is FrameKind.ERROR:
            raise _call_error(pooled.peer, head)
        if head.kind is not FrameKind.HELLO or head.prefix.body_bytes:
            raise RemoteProtocolError(
                f"a {head.kind.name} frame where a welcome was due", pooled.peer
            )
        try:
            welcome = decode_welcome_untrusted(head.message)
        except RemoteProtocolError as error:
            raise error.blaming(pooled.peer) from error
        if refusal := check_release(welcome.software):
            raise CallError(pooled.peer, refusal.code, refusal.reason)
        pooled.welcomed = True

    async def _cast_over(
        self, pooled: PooledChannel | None, peer: PeerID, service: str, message: Any
    ) -> PooledChannel:
        """Send one cast over the outbox's own channel, which is opened first when it has none."""
        await self._call_pauses.none(peer)
        if pooled is not None and not pooled.channel.readable():
            await self._send(pooled, FrameKind.CAST, message)
            return pooled
        if pooled is not None:
            await pooled.channel.aclose()
        pooled = await self._open_channel(peer, service)
        try:
            with self.guard.blaming(peer):
                await self._send(pooled, FrameKind.CAST, message)
                await self._receive_welcome(pooled)
        except BaseException:
            await pooled.channel.aclose()
            raise
        return pooled

    async def _open_channel(self, peer: PeerID, service: str) -> PooledChannel:
        protocol = protocol_of(service)
        stream = await self._host.open_stream(peer, protocol)
        traffic = self._traffic.of(service)
        traffic.streams_opened += 1
        channel = Channel(
            stream, limits=self._limits, pace=UNHURRIED, traffic=traffic, rates=self._rates
        )
        hello = with_proof(
            self._hello, self._run_key, protocol=protocol, opener=self._host.peer_id, server=peer
        )
        return PooledChannel(
            peer, service, channel, lead=encode_frame(FrameKind.HELLO, encode(hello))
        )


class _RefusedRequest(Exception):
    """The peer refused the request but not the stream, so the channel can be reused."""

    def __init__(self, error: CallError) -> None:
        super().__init__()
        self.error = error


def _call_error(peer: PeerID, head: FrameHead) -> CallError:
    if head.prefix.body_bytes:
        raise RemoteProtocolError("an ERROR frame has no body", peer)
    try:
        reply = decode_error_reply_untrusted(head.message)
    except RemoteProtocolError as error:
        raise error.blaming(peer) from error
    return CallError(peer, reply.code, reply.reason, reply.retry_after_s)
