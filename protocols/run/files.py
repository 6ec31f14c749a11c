"""File lists. A run stores the hash of a list, which verifies the list and, through it, each file."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from murmura.protocols.errors import RemoteProtocolError

LIST_BYTES_MAX: Final = 256 * 1024
FILE_BYTES_MAX: Final = 1 << 44
_LINE: Final = re.compile(r"([0-9a-f]{64}) (0|[1-9][0-9]{0,13}) ([A-Za-z0-9][A-Za-z0-9._-]{0,127})")
"""Hash, size, name. A name can neither escape its directory nor be a hidden file."""


@dataclass(frozen=True, slots=True, order=True)
class NamedFile:
    """One file of a list."""

    name: str
    byte_count: int
    sha256: str
    """In hex, as `sha256sum` prints it."""


def list_of(files: Iterable[NamedFile]) -> bytes:
    """Return the list as it is hashed and sent: a line for each file, sorted by name."""
    return "".join(f"{f.sha256} {f.byte_count} {f.name}\n" for f in sorted(files)).encode()


def digest_of(files: Iterable[NamedFile]) -> str:
    """Return the hash by which a run refers to these files."""
    return hashlib.sha256(list_of(files)).hexdigest()


def list_untrusted(raw: bytes, sha256: str) -> tuple[NamedFile, ...]:
    """Parse a list from a peer or from disk. Raises RemoteProtocolError if it does not match this hash."""
    if len(raw) > LIST_BYTES_MAX or hashlib.sha256(raw).hexdigest() != sha256:
        raise RemoteProtocolError("these bytes are not the list that was asked for")
    found = []
    for line in raw.decode("utf-8", "replace").splitlines():
        match = _LINE.fullmatch(line)
        if match is None or int(match[2]) > FILE_BYTES_MAX:
            raise RemoteProtocolError(f"a list of files has the invalid entry {line[:80]!a}")
        found.append(NamedFile(match[3], int(match[2]), match[1]))
    if len({file.name.lower() for file in found}) != len(found):
        raise RemoteProtocolError("a list of files names one twice")
    return tuple(found)
