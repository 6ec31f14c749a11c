"""Display names of machines. They are neither authenticated nor unique."""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.schema import Size

NAME_MAX: Final = 32
MachineName: TypeAlias = Annotated[str, Size(0, NAME_MAX)]


def name_problem(name: str) -> str | None:
    """Return why a name is invalid, or None."""
    if len(name) > NAME_MAX:
        return f"must have at most {NAME_MAX} characters"
    if not name.isprintable() or name != name.strip():
        return "must be printable characters, without leading or trailing spaces"
    return None


def name_bytes(name: str) -> bytes:
    """Encode a name for the DHT record under `RUN/names`."""
    return bytes(msgpack.packb(name))


def name_untrusted(data: bytes) -> str:
    """Decode a peer's name; empty if it is invalid."""
    try:
        name = unpack_untrusted(data)
    except RemoteProtocolError:
        return ""
    return name if isinstance(name, str) and name and name_problem(name) is None else ""
