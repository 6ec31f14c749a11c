"""The RPC server: one named service that handles peers' requests."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import HELLO_HEADER_BYTES_MAX, FrameKind, Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import encode
from murmura.protocols.wire.handshake import decode_hello_untrusted, protocol_of
from murmura.protocols.wire.ports import Host, Stream, StreamClosedError
from murmura.protocols.wire.replies import ErrorReply, Hello, Welcome
from murmura.swarm.runtime.calls.channel import Channel, FrameHead, SlowPeerError
from murmura.swarm.runtime.calls.guard import Admission, Guard, MinimumRate, OverBudgetError, Pool
from murmura.swarm.runtime.calls.messages import Answer, Incoming, Refusal
from murmura.swarm.runtime.calls.rates import UNLIMITED, Rates
from murmura.swarm.runtime.calls.traffic import Traffic
from murmura.swarm.runtime.hosting.errors import ClosedError, is_device_fault

log = logging.getLogger(__name__)

HELLO_LIMITS: Final = Limits(header_bytes_max=HELLO_HEADER_BYTES_MAX)
"""The limits of the first frame, whatever its kind, because it is read before the peer is admitted."""
LINGER_S: Final = 2.0
"""Time for a refused peer to read the reason and stop sending its frame."""

STRANGER_S: Final = 10.0
"""How long an unauthenticated stream is served: enough for one or two requests."""
_TOO_MANY: Final = ErrorReply(code="busy", reason="too many streams", retry_after_s=1.0)
_IDLE: Final = ErrorReply(
    code="busy", reason="a stream was opened but stayed idle", retry_after_s=1.0
)

AnswerRequest: TypeAlias = Callable[[Incoming], Awaitable[Answer]]
"""May raise Refusal (ERROR with its code) or RemoteProtocolError ("bad-request", counted as a fault)."""

AcceptHello: TypeAlias = Callable[[PeerID, Hello], ErrorReply | None]
"""None accepts the stream; a reply refuses it. See protocols.wire.handshake.check_hello."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceStatistics:
    """Counters of incoming requests since the service started."""

    traffic: Traffic
    streams_open: int


class Service:
    """Serves `/murmura/<name>/1`: one request at a time per stream, within the Guard's stream limits.

    A request is served even if its sender disconnects, since the stream is not read in the meantime.
    """

    def __init__(
        self,
        host: Host,
        name: str,
        *,
        answer: AnswerRequest,
        accept: AcceptHello,
        limits: Limits | None = None,
        guard: Guard | None = None,
        pace: MinimumRate | None = None,
        rates: Rates = UNLIMITED,
        limits_for: Callable[[PeerID], Limits] | None = None,
        for_anybody: bool = False,
        ended: Callable[[PeerID], None] = lambda peer: None,
        answer_s_max: float = 300.0,
        idle_s_max: float = 300.0,
    ) -> None:
        """Args:
        guard: The node's shared Guard, so that its limits apply across services.
        answer_s_max: Timeout of `answer`. On expiry it is cancelled and reported as our failure.
        limits: Frame limits in both directions, unless `limits_for` overrides them.
        limits_for: Returns the limits on a peer's incoming frame. Called for each frame.
        for_anybody: `accept` does not authenticate, so streams stay in the non-member pool.
        ended: Called when a peer closes a stream or disconnects. Not called for relayed streams,
            which end when a direct connection replaces them.
        idle_s_max: Idle timeout of a stream. Callers close theirs earlier.
        """
        self._host = host
        self._name = name
        self._answer = answer
        self._accept = accept
        self._limits = limits or Limits()
        self._limits_for = limits_for or (lambda peer: self._limits)
        self._guard = guard or Guard()
        self._pace = pace or MinimumRate()
        self._rates = rates
        self._for_anybody = for_anybody
        self._ended = ended
        self._answer_s_max = answer_s_max
        self._idle_s_max = idle_s_max
        self._traffic = Traffic()
        self._streams_open = 0
        self._timeouts = 0

    async def start(self) -> None:
        """Start serving until the Host closes. To stop earlier, refuse in `accept` and `answer`."""
        await self._host.serve(protocol_of(self._name), self._serve_stream)

    def statistics(self) -> ServiceStatistics:
        return ServiceStatistics(traffic=replace(self._traffic), streams_open=self._streams_open)

    async def _serve_stream(self, stream: Stream) -> None:
        """Serve one stream until it ends. Errors caused by the peer are counted and logged, not raised."""
        peer = stream.peer
        channel = Channel(
            stream, limits=self._limits, pace=self._pace, traffic=self._traffic, rates=self._rates
        )
        admission = self._guard.admit_stream(peer, stream.origin)
        if admission is None:
            await self._turn_away(channel)
            return
        self._traffic.streams_opened += 1
        self._streams_open += 1
        try:
            refusal = await self._serve_requests(channel, admission)
            if refusal is not None:
                await self._hang_up(channel, refusal)
        finally:
            self._streams_open -= 1
            self._guard.release_stream(admission)
            await channel.aclose()

    async def _serve_requests(self, channel: Channel, admission: Admission) -> ErrorReply | None:
        """Serve until the stream ends. Return the error reply to send if the peer is at fault.

        Returning first frees the exception, whose traceback holds the peer's data.
        """
        try:
            hello = await self._greet(channel, admission)
            # An unauthenticated stream is served only briefly.
            until_s = STRANGER_S if self._for_anybody else math.inf
            with trio.move_on_after(until_s):
                while hello is not None and await self._serve_request(channel, hello):
                    pass
        except SlowPeerError as error:  # in the middle of a frame, where no reply is possible
            self._note_timeout(channel.peer, str(error))
        except StreamClosedError:
            log.debug("stream ended: peer=%s service=%s", channel.peer, self._name)
            if not channel.relayed:
                self._ended(channel.peer)
        except RemoteProtocolError as error:
            self._guard.fault(channel.peer, error)
            return ErrorReply(code="bad-request", reason=error.reason[:500])
        return None

    def _note_timeout(self, peer: PeerID, reason: str) -> None:
        """A slow peer loses its stream, but has no fault: it may be starting, or on a poor link."""
        self._timeouts += 1
        if self._timeouts & (self._timeouts - 1) == 0:  # powers of two
            log.info(
                "streams timed out: service=%s count=%d last_peer=%s last_reason=%s",
                self._name,
                self._timeouts,
                peer,
                reason,
            )

    async def _greet(self, channel: Channel, admission: Admission) -> Hello | None:
        """Read the HELLO and answer it; None when the stream was refused."""
        stranger = admission.pool is Pool.STRANGERS
        seconds = min(
            self._pace.grace_s, self._guard.limits.stranger_s_max if stranger else math.inf
        )
        with trio.move_on_after(seconds) as scope:
            head = await channel.receive_head(lambda: HELLO_LIMITS)
        if scope.cancelled_caught:
            self._note_timeout(channel.peer, _IDLE.reason)
            await self._hang_up(channel, _IDLE)
            return None
        if head.kind is not FrameKind.HELLO or head.prefix.body_bytes:
            raise RemoteProtocolError(
                f"a {head.kind.name} frame where a HELLO was due", channel.peer
            )
        hello = decode_hello_untrusted(head.message)
        refusal = hello if isinstance(hello, ErrorReply) else self._accept(channel.peer, hello)
        if refusal is None and not (self._for_anybody or self._guard.accept_stream(admission)):
            refusal = _TOO_MANY
        if isinstance(hello, Hello) and refusal is None:
            await channel.send(FrameKind.HELLO, encode(Welcome()))
            return hello
        assert refusal is not None
        self._traffic.streams_refused += 1
        count = self._traffic.streams_refused
        if count & (count - 1) == 0:  # powers of two: non-members can trigger this at will
            log.info(
                "streams refused: service=%s count=%d last_peer=%s last_code=%s",
                self._name,
                count,
                channel.peer,
                refusal.code,
            )
        await self._hang_up(channel, refusal)
        return None

    async def _serve_request(self, channel: Channel, hello: Hello) -> bool:
        """Serve one REQUEST or CAST. Return False at the end of the stream."""
        with trio.move_on_after(self._idle_s_max) as scope:
            head = await channel.receive_head(lambda: self._limits_for(channel.peer))
        if scope.cancelled_caught:
            return False
        if head.kind not in (FrameKind.REQUEST, FrameKind.CAST):
            raise RemoteProtocolError(
                f"a {head.kind.name} frame where a request was due", channel.peer
            )
        try:
            async with self._guard.room_for(channel.peer, head.prefix.body_bytes):
                tensors = await channel.receive_body(head)
                incoming = Incoming(channel.peer, hello, head.message, tensors)
                del tensors
                reply = await self._answer_one(incoming)
                await self._send_reply(channel, head, reply)
        except OverBudgetError:
            await channel.discard_body(head)
            busy = ErrorReply(code="busy", reason="no memory for this body", retry_after_s=5.0)
            await self._send_reply(channel, head, busy)
            return True
        # After a bad request, the start of the next frame is unknown.
        return not (isinstance(reply, ErrorReply) and reply.code == "bad-request")

    async def _answer_one(self, incoming: Incoming) -> Answer | ErrorReply:
        try:
            with incoming.timeout:
                incoming.timeout.deadline = trio.current_time() + self._answer_s_max
                return await self._answer(incoming)
            raise trio.TooSlowError
        except Refusal as refusal:
            return refusal.reply
        except RemoteProtocolError as error:
            self._guard.fault(incoming.peer, error)
            return ErrorReply(code="bad-request", reason=error.reason[:500])
        except trio.TooSlowError:
            log.error("request took too long: peer=%s service=%s", incoming.peer, self._name)
            return ErrorReply(code="failed", reason="this node took too long")
        except Exception as error:
            if _is_closed(error):
                return ErrorReply(
                    code="busy", reason="this node has stopped computing", retry_after_s=1.0
                )
            if is_device_fault(error):  # no bug: the node's GPU watch recovers from it
                log.error("the GPU failed in a request: service=%s reason=%s", self._name, error)
            else:
                log.exception("request failed: peer=%s service=%s", incoming.peer, self._name)
            return ErrorReply(code="failed", reason="this node failed; its log says why")

    async def _send_reply(
        self, channel: Channel, head: FrameHead, reply: Answer | ErrorReply
    ) -> None:
        if head.kind is FrameKind.CAST:
            self._traffic.casts += 1
            return
        self._traffic.calls += 1
        if isinstance(reply, ErrorReply):
            self._traffic.failures += 1
            await channel.send(FrameKind.ERROR, encode(reply))
        else:
            await channel.send(FrameKind.REPLY, reply.message, reply.tensors)

    async def _turn_away(self, channel: Channel) -> None:
        """Refuse a stream over the limit immediately. Lingering would defeat the limit."""
        with trio.move_on_after(0.1), suppress(StreamClosedError):
            await channel.send(FrameKind.ERROR, encode(_TOO_MANY))
        await channel.aclose()

    async def _hang_up(self, channel: Channel, reply: ErrorReply) -> None:
        """Send the reason, give the peer time to read it, and close."""
        with trio.move_on_after(LINGER_S):
            try:
                await channel.send(FrameKind.ERROR, encode(reply))
                await channel.discard_rest()
            except StreamClosedError:
                log.debug("peer disconnected before the reply: peer=%s", channel.peer)
        await channel.aclose()


def _is_closed(error: Exception) -> bool:
    """A handler with a nursery raises the end of computing as a group."""
    if isinstance(error, ExceptionGroup):
        return all(map(_is_closed, error.exceptions))
    return isinstance(error, ClosedError)
