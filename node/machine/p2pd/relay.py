"""The relay side of libp2p's circuit relay v2, for members that cannot dial each other.

It replaces p2pd's own relay, which serves anyone and closes a connection after 128 KiB. Traffic is
end-to-end encrypted; the relay sees only the endpoints and the volume.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final

import trio

from murmura.node.machine.p2pd.hop import (
    HOP,
    STOP,
    HopMessageError,
    Status,
    agreed_untrusted,
    hop_answer,
    read_message,
    stop_connect,
    wanted_peer_untrusted,
)
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.network.relaying import Circuits, RelayLimits, Verdict
from murmura.protocols.status.node import RelayingStatus
from murmura.protocols.wire.ports import Host, PeerUnreachableError, Stream, StreamClosedError
from murmura.swarm.runtime.calls import Guard, Rates
from murmura.swarm.runtime.calls.rates import TokenBucket

log = logging.getLogger(__name__)

ASK_S: Final = 10.0
"""Time for the target, which is already connected, to accept the circuit."""
PIECE_BYTES: Final = 256 * 1024
"""Buffer size per direction, which bounds a circuit's memory."""

_STATUS_OF: Final = {
    Verdict.NOT_FOR_YOU: Status.PERMISSION_DENIED,
    Verdict.FULL: Status.RESOURCE_LIMIT_EXCEEDED,
    Verdict.NOT_CONNECTED: Status.CONNECTION_FAILED,
}


class Relay:
    """Relays for members of this node's run, within the operator's limits."""

    def __init__(
        self,
        host: Host,
        *,
        direct_peers: Callable[[], Awaitable[Collection[PeerID]]],
        guard: Guard,
        rates: Rates,
        relays: bool = True,
        limits: RelayLimits | None = None,
        may_connect: Callable[[PeerID, PeerID], bool] | None = None,
    ) -> None:
        """Args:
        direct_peers: the directly connected peers. Circuits through two relays are useless.
        guard: knows which peers have proven their membership.
        rates: the node-wide limits, which relayed traffic counts against.
        relays: False rejects all requests. Without a handler, p2pd's own relay would serve them.
        may_connect: the pairs to serve. By default, both must have proven their membership.
        """
        self._host = host
        self._direct_peers = direct_peers
        self._guard = guard
        self._may_connect = may_connect or (lambda *pair: all(map(guard.has_accepted, pair)))
        self._rates = rates
        self._limits = limits or RelayLimits()
        self._circuits = Circuits(self._limits, relays=relays)
        self._relays = relays
        self._budgets: dict[PeerID, TokenBucket] = {}
        """For each peer with an open circuit."""
        self._bytes = 0
        self._refused = 0

    async def start(self) -> None:
        await self._host.serve(HOP, self._serve)

    def status(self) -> RelayingStatus:
        return {
            "on": self._relays,
            "circuits": self._circuits.open,
            "bytes": self._bytes,
            "refused": self._refused,
        }

    async def _serve(self, source: Stream) -> None:
        """Handle a circuit request, and forward its traffic until one end closes."""
        # Until the caller is known, the stream takes a non-member slot. Circuits are counted separately.
        admission = self._guard.admit_stream(source.peer, source.origin)
        if admission is None:
            return
        try:
            target = await self._wanted(source)
        finally:
            self._guard.release_stream(admission)
        if target is None:
            return
        try:
            await self._connect_and_carry(source, target)
        finally:
            self._circuits.close(source.peer, target)
            for end in (source.peer, target):
                if not self._circuits.has(end):
                    self._budgets.pop(end, None)

    async def _wanted(self, source: Stream) -> PeerID | None:
        """Read a request. Return its target, with the circuit now counted, or None if refused."""
        with trio.move_on_after(self._guard.limits.stranger_s_max):
            try:
                target = wanted_peer_untrusted(await read_message(source))
                verdict = await self._judge(source.peer, target)
                if verdict is Verdict.CARRIED:
                    return target
                self._refused += verdict is not Verdict.NOT_CONNECTED
                answer = _STATUS_OF[verdict]
            except HopMessageError as error:
                self._guard.fault(source.peer, RemoteProtocolError(str(error), source.peer))
                answer = Status.MALFORMED_MESSAGE
            await source.send_all(hop_answer(answer))
        return None

    async def _judge(self, source: PeerID, target: PeerID) -> Verdict:
        if self._rates.is_exhausted:
            return Verdict.FULL
        connected = target in await self._direct_peers()
        members = self._may_connect(source, target)
        return self._circuits.ask(source, target, members=members, connected=connected)

    async def _connect_and_carry(self, source: Stream, target: PeerID) -> None:
        sink: Stream | None = None
        try:
            with trio.move_on_after(ASK_S) as asking:
                sink = await self._ask_target(source.peer, target)
                answer = Status.OK if sink is not None else Status.CONNECTION_FAILED
                await source.send_all(hop_answer(answer))
            if sink is None or asking.cancelled_caught:
                return
            log.debug("relaying: source=%s target=%s", source.peer, target)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._carry, source, sink, nursery.cancel_scope)
                nursery.start_soon(self._carry, sink, source, nursery.cancel_scope)
        finally:
            if sink is not None:
                await sink.aclose()

    async def _ask_target(self, source: PeerID, target: PeerID) -> Stream | None:
        """Ask the target to accept the circuit; None if it declines or has disconnected."""
        stream: Stream | None = None
        agreed = False
        try:
            stream = await self._host.open_stream(target, STOP)
            await stream.send_all(stop_connect(source))
            agreed = agreed_untrusted(await read_message(stream))
        except (PeerUnreachableError, StreamClosedError) as error:
            log.debug("no circuit: target=%s reason=%s", target, error)
        except HopMessageError as error:
            self._guard.fault(target, RemoteProtocolError(str(error), target))
        finally:
            if stream is not None and not agreed:
                await stream.aclose()
        return stream if agreed else None

    async def _carry(self, source: Stream, sink: Stream, both: trio.CancelScope) -> None:
        """Forward one direction, charging the sender and the node's upload and download limits."""
        budget = self._budgets.setdefault(
            source.peer, TokenBucket(self._limits.bytes_per_s_per_peer)
        )
        piece_bytes = self._rates.upload_part(self._rates.download_part(PIECE_BYTES))
        try:
            while not self._rates.is_exhausted and (data := await source.receive_some(piece_bytes)):
                await budget.take(len(data))
                await self._rates.receiving(len(data))
                await self._rates.sending(len(data))
                await sink.send_all(data)
                self._bytes += len(data)
        except StreamClosedError:
            pass
        both.cancel()
