"""The messages of libp2p's circuit relay v2 that a relay reads and writes. See `hop.proto`."""

from __future__ import annotations

import enum
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message

from murmura.node.machine.p2pd.framing import MessageTooLongError, decode_length, encode_delimited
from murmura.node.machine.p2pd.hop_pb2 import HopMessage, RelayPeer, StopMessage
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.ports import Stream, StreamClosedError

HOP: Final = "/libp2p/circuit/relay/0.2.0/hop"
"""The protocol from a circuit's source to the relay."""
STOP: Final = "/libp2p/circuit/relay/0.2.0/stop"
"""The protocol from the relay to a circuit's target."""
MESSAGE_BYTES_MAX: Final = 4096
"""The specification's limit."""

M = TypeVar("M", bound=Message)


class Status(enum.IntEnum):
    OK = 100
    RESOURCE_LIMIT_EXCEEDED = 201
    PERMISSION_DENIED = 202
    CONNECTION_FAILED = 203
    MALFORMED_MESSAGE = 400


class HopMessageError(ValueError):
    """A peer sent a malformed message, or one that this relay does not support."""


def wanted_peer_untrusted(message: bytes) -> PeerID:
    """Return the target of a hop CONNECT. Raises HopMessageError only."""
    request = _parse(HopMessage, message)
    if request.type != HopMessage.CONNECT or not request.HasField("peer"):
        raise HopMessageError("not a request for a circuit")
    try:
        return PeerID(request.peer.id)
    except ValueError as error:
        raise HopMessageError("a request that names no peer") from error


def agreed_untrusted(message: bytes) -> bool:
    """Return whether the target accepts the circuit. Raises HopMessageError only."""
    reply = _parse(StopMessage, message)
    return reply.type == StopMessage.STATUS and reply.status == Status.OK


def hop_answer(status: Status) -> bytes:
    """Encode the reply to the source. It sets no limit, so libp2p treats the circuit as an ordinary connection."""
    return encode_delimited(HopMessage(type=HopMessage.STATUS, status=status))


def stop_connect(source: PeerID) -> bytes:
    """Encode the request that asks the target to accept a circuit from `source`."""
    return encode_delimited(StopMessage(type=StopMessage.CONNECT, peer=RelayPeer(id=bytes(source))))


async def read_message(stream: Stream) -> bytes:
    """Read exactly one message. Raises StreamClosedError, and HopMessageError if it is too long."""
    prefix = b""
    try:
        while (length := decode_length(prefix, MESSAGE_BYTES_MAX)) is None:
            byte = await stream.receive_some(1)
            if not byte:
                raise StreamClosedError("the stream ended before a message")
            prefix += byte
    except MessageTooLongError as error:
        raise HopMessageError("a message that is too long") from error
    body = bytearray(length)
    await stream.receive_into(memoryview(body))
    return bytes(body)


def _parse(kind: type[M], message: bytes) -> M:
    try:
        return kind.FromString(message)
    except DecodeError as error:
        raise HopMessageError("not a protobuf message") from error
