"""p2pd's control client: a short-lived Unix connection per request, a persistent one per stream.

Every request has a deadline. Responses are bounded and validated, although p2pd is our own child,
because peers control parts of them (addresses, error texts, protocol names).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypeVar

import trio
from google.protobuf.message import DecodeError, Message

from murmura.node.machine.p2pd import sockets
from murmura.node.machine.p2pd.addresses import (
    address_to_bytes,
    addresses_from_bytes,
    is_relayed,
    origin_of,
    unix_address_bytes,
)
from murmura.node.machine.p2pd.control_pb2 import (
    ConnectRequest,
    DisconnectRequest,
    PubsubMessage,
    PubsubRequest,
    Request,
    Response,
    StreamHandlerRequest,
    StreamInfo,
    StreamOpenRequest,
)
from murmura.node.machine.p2pd.framing import MessageTooLongError, decode_length, encode_delimited
from murmura.node.machine.p2pd.sockets import P2pdStream, UnixStream
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.ports import Notice, StreamClosedError

MESSAGE_BYTES_MAX: Final = 4 << 20
"""The largest control messages are 1,000-peer lists (200 kB) and GossipSub messages (1 MB)."""

_REASON_CHARACTERS_MAX: Final = 300

M = TypeVar("M", bound=Message)


class P2pdRefusedError(Exception):
    """p2pd responded with an error. The text is escaped, since peers can influence it."""


class P2pdGoneError(Exception):
    """p2pd did not answer: it is down, restarting or stuck."""


class ControlClient:
    """Client for one p2pd control socket. Stateless, so it survives p2pd restarts."""

    def __init__(self, control_path: Path, *, timeout_s: float = 10.0) -> None:
        """`timeout_s` applies to requests that p2pd handles locally, and to dialling a peer."""
        self._control_path = control_path
        self._timeout_s = timeout_s

    async def identify(self) -> tuple[PeerID, list[str]]:
        """Return the PeerID p2pd has and the addresses it listens on."""
        response = await self._ask(Request(type=Request.IDENTIFY))
        return PeerID(response.identify.id), addresses_from_bytes(response.identify.addrs)

    async def connect(self, peer: PeerID, addresses: Sequence[str]) -> None:
        """Connect to a peer. Raises ValueError (bad address) or P2pdRefusedError (no response)."""
        raw = [address_to_bytes(address) for address in addresses]
        connect = ConnectRequest(peer=peer, addrs=raw, timeout=self._timeout_for_p2pd())
        await self._ask(Request(type=Request.CONNECT, connect=connect))

    async def disconnect(self, peer: PeerID) -> None:
        await self._ask(Request(type=Request.DISCONNECT, disconnect=DisconnectRequest(peer=peer)))

    async def list_peers(self) -> dict[PeerID, list[str]]:
        """Return the connected peers, each with the addresses it is connected by."""
        response = await self._ask(Request(type=Request.LIST_PEERS))
        peers: dict[PeerID, list[str]] = {}
        for info in response.peers:  # one for each connection, and a peer may have several
            peers.setdefault(PeerID(info.id), []).extend(addresses_from_bytes(info.addrs))
        return peers

    async def register_handler(self, protocol: str, socket_path: Path) -> None:
        """Have p2pd connect to `socket_path` for every stream that a peer opens on `protocol`."""
        handler = StreamHandlerRequest(
            addr=unix_address_bytes(socket_path), proto=[protocol], balanced=False
        )
        await self._ask(Request(type=Request.STREAM_HANDLER, stream_handler=handler))

    async def publish(self, topic: str, data: bytes) -> None:
        pubsub = PubsubRequest(type=PubsubRequest.PUBLISH, topic=topic, data=data)
        await self._ask(Request(type=Request.PUBSUB, pubsub=pubsub))

    async def subscribe(self, topic: str) -> UnixStream:
        """Return a stream of notices, to be read with `read_notice` and closed by the caller."""
        pubsub = PubsubRequest(type=PubsubRequest.SUBSCRIBE, topic=topic)
        stream, _ = await self._begin(Request(type=Request.PUBSUB, pubsub=pubsub))
        return stream

    async def hold(self) -> UnixStream:
        """Return a connection that keeps p2pd alive while it is open.

        p2pd exits when its last persistent client disconnects. The DHT process is one, so without a
        connection of our own, its death would also end p2pd.
        """
        stream, _ = await self._begin(Request(type=Request.PERSISTENT_CONN_UPGRADE))
        return stream

    async def open_stream(self, peer: PeerID, protocol: str) -> P2pdStream:
        """Open a stream, connecting first where p2pd knows an address."""
        request = StreamOpenRequest(peer=peer, proto=[protocol], timeout=self._timeout_for_p2pd())
        stream, response = await self._begin(Request(type=Request.STREAM_OPEN, stream_open=request))
        return P2pdStream(stream.detach(), peer, relayed=_goes_through(response.stream_info))

    def _timeout_for_p2pd(self) -> int:
        """Return a timeout in seconds shorter than ours, so that p2pd can report the reason."""
        return max(1, int(self._timeout_s) - 1)

    async def _ask(self, request: Request) -> Response:
        stream, response = await self._begin(request)
        await stream.aclose()
        return response

    async def _begin(self, request: Request) -> tuple[UnixStream, Response]:
        """Send a request on a new connection, and return the connection and the response."""
        stream: UnixStream | None = None
        try:
            with trio.fail_after(self._timeout_s):
                stream = await sockets.connect(self._control_path)
                await stream.send_all(encode_delimited(request))
                response = await read_delimited(stream, Response)
        except (OSError, StreamClosedError, trio.TooSlowError) as error:
            if stream is not None:
                await stream.aclose()
            raise P2pdGoneError(f"p2pd does not answer: {error or 'no answer in time'}") from error
        except BaseException:
            if stream is not None:
                await stream.aclose()
            raise
        if response.type == Response.ERROR:
            await stream.aclose()
            raise P2pdRefusedError(_one_line(response.error.msg))
        return stream, response


def _one_line(text: str) -> str:
    return ascii(" ".join(text[:_REASON_CHARACTERS_MAX].split()))[1:-1]


def _goes_through(info: StreamInfo) -> bool:
    """Return whether the stream is relayed."""
    return any(map(is_relayed, addresses_from_bytes([info.addr])))


async def accept_stream(raw: UnixStream) -> tuple[str, P2pdStream]:
    """Read the peer and protocol from p2pd's inbound connection, which then becomes the stream."""
    info = await read_delimited(raw, StreamInfo)
    opened = P2pdStream(
        raw.detach(), PeerID(info.peer), origin_of(info.addr), relayed=_goes_through(info)
    )
    return info.proto, opened


async def read_notice(stream: UnixStream) -> Notice:
    """Read the next message of a subscription. p2pd has checked its signature."""
    message = await read_delimited(stream, PubsubMessage)
    return Notice(PeerID(getattr(message, "from")), message.data)


async def read_delimited(stream: UnixStream, kind: type[M]) -> M:
    """Read exactly one message, as what follows belongs to the stream. Raises StreamClosedError."""
    prefix = b""
    try:
        while (length := decode_length(prefix, MESSAGE_BYTES_MAX)) is None:
            byte = await stream.receive_some(1)
            if not byte:
                raise StreamClosedError("p2pd hung up")
            prefix += byte
    except MessageTooLongError as error:
        raise StreamClosedError("p2pd sent a message that is too long") from error
    body = memoryview(bytearray(length))
    await stream.receive_into(body)
    message = kind()
    try:
        message.ParseFromString(bytes(body))
    except DecodeError as error:
        raise StreamClosedError("p2pd sent a malformed message") from error
    return message
