"""A small checksummed file of one run, such as a vote, that is accepted or rejected as a whole.

It is a msgpack map: `format`, `run`, `body` (msgpack again) and `sha256` of the body.
"""

from __future__ import annotations

import hashlib
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final, TypeVar

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import RunID
from murmura.protocols.schema import SchemaError, Size, decode, encode
from murmura.swarm.runtime.state.files import replacing, write_all

log = logging.getLogger(__name__)

T = TypeVar("T")

FORMAT: Final = 1
BYTES_MAX: Final = 16 * 1024 * 1024


class FileRefusedError(Exception):
    """The file exists but is unusable. The message gives the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Envelope:
    format: int
    run: str
    body: Annotated[bytes, Size(0, BYTES_MAX)]
    sha256: Annotated[bytes, Size(32, 32)]


def read_sealed(path: Path, run: RunID) -> Any:
    """Return the body, unpacked; None when there is no file. Raises FileRefusedError."""
    try:
        if path.stat().st_size > BYTES_MAX:
            raise FileRefusedError("it is too large")
        raw = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise FileRefusedError(f"it cannot be read: {error.strerror}") from error
    try:
        return unpack_untrusted(_body_of(raw, run))
    except RemoteProtocolError as error:
        raise FileRefusedError("it is truncated or damaged") from error


def _body_of(raw: bytes, run: RunID) -> bytes:
    """Raises FileRefusedError, RemoteProtocolError."""
    data = unpack_untrusted(raw)
    form = data.get("format") if isinstance(data, dict) else None
    if not isinstance(form, int):
        raise FileRefusedError("it is a different kind of file, or predates the first release")
    if form > FORMAT:
        raise FileRefusedError(
            f"it has format {form}, but this release reads {FORMAT}: it is from a newer release"
        )
    try:
        envelope = decode(_Envelope, data)
    except SchemaError as error:
        raise FileRefusedError(f"it is damaged: {error}") from error
    if envelope.run != str(run):
        raise FileRefusedError(f"it belongs to another run, {envelope.run[:16]!r}")
    if hashlib.sha256(envelope.body).digest() != envelope.sha256:
        raise FileRefusedError("it is damaged: its content does not match its hash")
    return envelope.body


def read_record(kind: type[T], path: Path, run: RunID) -> T | None:
    """Return the dataclass in a file that a node can do without; None if it is absent or damaged."""
    try:
        body = read_sealed(path, run)
        return None if body is None else decode(kind, body)
    except (FileRefusedError, SchemaError) as error:
        log.warning("a damaged record is ignored: path=%s reason=%s", path, error)
        return None


def write_sealed(path: Path, run: RunID, body: Any) -> None:
    """Write plain data durably. Blocks, so call it in a thread. Raises OSError."""
    packed = bytes(msgpack.packb(body))
    digest = hashlib.sha256(packed).digest()
    envelope = _Envelope(format=FORMAT, run=str(run), body=packed, sha256=digest)
    with replacing(path) as file:
        write_all(file, bytes(msgpack.packb(encode(envelope))))
