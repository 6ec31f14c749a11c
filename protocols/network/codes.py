"""Strings that users paste: a prefix with the format's version, then base58 of checksum and msgpack."""

from __future__ import annotations

import hashlib
from typing import Any, Final, TypeVar

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import base58_decode, base58_encode
from murmura.protocols.schema import SchemaError, decode, encode

TEXT_MAX: Final = 4096
"""Characters; bounds the work of base58, which is quadratic."""
CHECKSUM_BYTES: Final = 4
_QUOTES: Final = "\"'`\u2018\u2019\u201c\u201d\u00ab\u00bb\ufeff"
"""Characters that chat apps and shells put around pasted text."""

T = TypeVar("T")


class CodeError(ValueError):
    """An invalid code. The message never contains the text, which may be a secret."""


def code_to_text(prefix: str, value: Any) -> str:
    """Encode a dataclass."""
    payload = msgpack.packb(encode(value))
    return prefix + base58_encode(checksum_of(prefix, payload) + payload)


def code_from_text(prefix: str, kind: type[T], text: str) -> T:
    """Decode a dataclass. Raises CodeError."""
    compact = compacted(text)
    if not compact.startswith(prefix):
        raise CodeError(f"it must start with {prefix}")
    if len(compact) > TEXT_MAX:
        raise CodeError(f"it is longer than {TEXT_MAX} characters")
    try:
        raw = base58_decode(compact.removeprefix(prefix))
    except ValueError as error:
        raise CodeError("it was mistyped, or something was pasted into it") from error
    payload = raw[CHECKSUM_BYTES:]
    if checksum_of(prefix, payload) != raw[:CHECKSUM_BYTES]:
        raise CodeError("it was truncated or mistyped")
    try:
        return decode(kind, unpack_untrusted(payload))
    except (RemoteProtocolError, SchemaError) as error:
        raise CodeError("its content is malformed") from error


def compacted(text: str) -> str:
    """Remove spaces, line breaks and surrounding quotes."""
    return "".join(text[: TEXT_MAX * 2].split()).strip(_QUOTES)


def checksum_of(prefix: str, payload: bytes) -> bytes:
    """It catches copying errors, but is not a signature."""
    return hashlib.sha256(prefix.encode() + payload).digest()[:CHECKSUM_BYTES]
