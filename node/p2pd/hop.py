"""The messages of libp2p's circuit relay v2 that a relay reads and writes.

Source: https://github.com/libp2p/specs/blob/master/relay/circuit-v2.md. They are two small protobuf messages with a varint
of their length before each; of what they may hold a relay needs the type, the peer and the status.
"""

from __future__ import annotations

import enum
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.ports import Stream, StreamClosedError

HOP: Final = "/libp2p/circuit/relay/0.2.0/hop"
"""Spoken by who wants to get to a peer, to the relay."""
STOP: Final = "/libp2p/circuit/relay/0.2.0/stop"
"""Spoken by the relay, to the peer that is wanted."""
MESSAGE_BYTES_MAX: Final = 4096
"""By the specification."""

_CONNECT: Final = {HOP: 1, STOP: 0}
_STATUS: Final = {HOP: 2, STOP: 1}
_STATUS_FIELD: Final = {HOP: 5, STOP: 4}
_PEER_FIELD: Final = 2
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5


class Status(enum.IntEnum):
    OK = 100
    RESOURCE_LIMIT_EXCEEDED = 201
    PERMISSION_DENIED = 202
    CONNECTION_FAILED = 203
    MALFORMED_MESSAGE = 400


class HopMessageError(ValueError):
    """What a peer sent is no message of this protocol, or none that a relay answers."""


def wanted_peer_untrusted(message: bytes) -> PeerID:
    """Return to whom a CONNECT of the hop protocol asks for a circuit. Raises HopMessageError only."""
    fields = _fields(message)
    peer = fields.get(_PEER_FIELD)
    if fields.get(1, 0) != _CONNECT[HOP] or not isinstance(peer, bytes):
        raise HopMessageError("not a request for a circuit")
    peer_id = _fields(peer).get(1)
    try:
        return PeerID(peer_id if isinstance(peer_id, bytes) else b"")
    except ValueError as error:
        raise HopMessageError("a request that names no peer") from error


def agreed_untrusted(message: bytes) -> bool:
    """Return whether the wanted peer takes the circuit. Raises HopMessageError only."""
    fields = _fields(message)
    return fields.get(1, 0) == _STATUS[STOP] and fields.get(_STATUS_FIELD[STOP]) == Status.OK


def hop_answer(status: Status) -> bytes:
    """Return what the asking peer is told. Without a limit in it libp2p takes the circuit for an ordinary connection."""
    return _with_length(_number(1, _STATUS[HOP]) + _number(_STATUS_FIELD[HOP], status))


def stop_connect(source: PeerID) -> bytes:
    """Return what the wanted peer is told: who is about to speak."""
    peer = _bytes(1, bytes(source))
    return _with_length(_number(1, _CONNECT[STOP]) + _bytes(_PEER_FIELD, peer))


async def read_message(stream: Stream) -> bytes:
    """Read one message and not a byte more. Raises StreamClosedError, and HopMessageError when it is too long."""
    length = shift = 0
    while shift <= 14:
        byte = await stream.receive_some(1)
        if not byte:
            raise StreamClosedError("hung up before a message was there")
        length |= (byte[0] & 0x7F) << shift
        shift += 7
        if byte[0] < 0x80 and length <= MESSAGE_BYTES_MAX:
            body = bytearray(length)
            await stream.receive_into(memoryview(body))
            return bytes(body)
    raise HopMessageError("a message that is too long")


def _fields(message: bytes) -> dict[int, int | bytes]:
    """Return the fields of a protobuf message by number, of repeated ones the last."""
    fields: dict[int, int | bytes] = {}
    at = 0
    while at < len(message):
        key, at = _read_varint(message, at)
        kind = key & 7
        value: int | bytes
        if kind == _VARINT:
            value, at = _read_varint(message, at)
        elif kind in (_BYTES, _FIXED32, _FIXED64):
            size = {_FIXED32: 4, _FIXED64: 8}.get(kind)
            if size is None:
                size, at = _read_varint(message, at)
            value, at = message[at : at + size], at + size
            if at > len(message):
                raise HopMessageError("a truncated message")
        else:
            raise HopMessageError("not a protobuf message")
        fields[key >> 3] = value
    return fields


def _read_varint(message: bytes, at: int) -> tuple[int, int]:
    value = 0
    for index, byte in enumerate(message[at : at + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, at + index + 1
    raise HopMessageError("an unterminated varint")


def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*out, value])


def _number(field: int, value: int) -> bytes:
    return _varint(field << 3 | _VARINT) + _varint(value)


def _bytes(field: int, value: bytes) -> bytes:
    return _varint(field << 3 | _BYTES) + _varint(len(value)) + value


def _with_length(message: bytes) -> bytes:
    return _varint(len(message)) + message
