"""The packets by which a router tells its address and forwards a TCP port (RFC 6886)."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Final

PORT: Final = 5351
ADDRESS_REQUEST: Final = bytes(2)
_MAP_TCP: Final = 2
_REPLY: Final = 128
_HEADER: Final = struct.Struct("!BBHI")
_MAPPING: Final = struct.Struct("!HHI")


@dataclass(frozen=True, slots=True)
class Lease:
    port: int
    """The outer port, which may differ from the one asked for."""
    seconds: int


def mapping_request(*, inner: int, outer: int, seconds: int) -> bytes:
    """With 0 for both `outer` and `seconds`, this removes the mapping."""
    return bytes([0, _MAP_TCP, 0, 0]) + _MAPPING.pack(inner, outer, seconds)


def is_reply(packet: bytes, request: bytes) -> bool:
    return len(packet) >= _HEADER.size and packet[1] == _REPLY + request[1]


def address_untrusted(reply: bytes) -> IPv4Address | None:
    """Return None for a refusal or a malformed reply."""
    body = _granted(reply)
    return IPv4Address(body[:4]) if len(body) >= 4 else None


def lease_untrusted(reply: bytes, inner: int) -> Lease | None:
    """Return None for a refusal or a malformed reply."""
    if len(body := _granted(reply)) < _MAPPING.size:
        return None
    mapped, outer, seconds = _MAPPING.unpack_from(body)
    return Lease(outer, seconds) if mapped == inner and outer and seconds else None


def _granted(reply: bytes) -> bytes:
    is_success = reply[:1] == b"\0" and reply[2:4] == b"\0\0"
    return reply[_HEADER.size :] if is_success else b""
