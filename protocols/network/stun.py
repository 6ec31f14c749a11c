"""STUN's binding request (RFC 8489), which asks a server for the sender's public IPv4 address."""

from __future__ import annotations

import re
import struct
from ipaddress import IPv4Address
from typing import Final

TRANSACTION_BYTES: Final = 12
_DEFAULT_PORT: Final = 3478
_SERVER: Final = re.compile(r"(?:stun:)?((?:[\w-]{1,63}\.)*[\w-]{1,63})(?::(\d{1,5}))?", re.ASCII)
_HEADER: Final = struct.Struct("!HHI12s")
_ATTRIBUTE: Final = struct.Struct("!HH")
_ADDRESS: Final = struct.Struct("!xxHI")
_COOKIE: Final = 0x2112A442
_REQUEST: Final = 0x0001
_SUCCESS: Final = 0x0101
_XOR_MAPPED_ADDRESS: Final = 0x0020


def server_from_text(text: str) -> tuple[str, int]:
    """Return host and port. Raises ValueError."""
    found = _SERVER.fullmatch(text.strip())
    if not found or not 0 < (port := int(found[2] or _DEFAULT_PORT)) <= 65_535:
        raise ValueError("must be HOST or HOST:PORT")
    return found[1], port


def binding_request(transaction: bytes) -> bytes:
    return _HEADER.pack(_REQUEST, 0, _COOKIE, transaction)


def mapped_address_untrusted(packet: bytes, transaction: bytes) -> tuple[IPv4Address, int] | None:
    """Return the address and port in the response to this transaction, or None for anything else."""
    if len(packet) < _HEADER.size:
        return None
    rest = packet[_HEADER.size :]
    if _HEADER.unpack_from(packet) != (_SUCCESS, len(rest), _COOKIE, transaction):
        return None
    while len(rest) >= _ATTRIBUTE.size:
        kind, length = _ATTRIBUTE.unpack_from(rest)
        rest = rest[_ATTRIBUTE.size :]
        if kind == _XOR_MAPPED_ADDRESS and length == _ADDRESS.size <= len(rest):
            port, host = _ADDRESS.unpack_from(rest)
            return IPv4Address(host ^ _COOKIE), port ^ (_COOKIE >> 16)
        padding = -length % 4
        rest = rest[length + padding :]
    return None
