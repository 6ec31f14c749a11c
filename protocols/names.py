"""What people call their machines. A name is for people alone: it proves nothing, and two may have the same."""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.schema import Size

NAME_MAX: Final = 32
MachineName: TypeAlias = Annotated[str, Size(0, NAME_MAX)]


def name_problem(name: str) -> str | None:
    """Say what is wrong with a name; None when nothing is."""
    if len(name) > NAME_MAX:
        return f"must have at most {NAME_MAX} characters"
    if not name.isprintable() or name != name.strip():
        return "must be printable characters, without leading or trailing spaces"
    return None


def name_bytes(name: str) -> bytes:
    """Return what the directory has of it, under `RUN/names`."""
    return bytes(msgpack.packb(name))


def name_untrusted(data: bytes) -> str:
    """Read somebody's name; empty when it is none that anybody could have chosen."""
    try:
        name = unpack_untrusted(data)
    except RemoteProtocolError:
        return ""
    return name if isinstance(name, str) and name and name_problem(name) is None else ""
