"""Describes a file as a `state` part: one chunked byte tensor, named by its SHA-256."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import BinaryIO, Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.run.files import NamedFile
from murmura.swarm.runtime.state.manifest import CHUNK_BYTES, Manifest, NamedSpec

FILES_SERVICE: Final = "files"
"""Uses the protocol of `protocols.models.state_calls`, with the file's hex hash as the part name."""
VERSION: Final = 0
"""Files are content-addressed, so they have only one version."""
_BYTES: Final = "bytes"


def manifest_of(path: Path, sha256: str) -> Manifest | None:
    """Read a file and return its manifest, or None on a hash mismatch. Raises OSError."""
    with path.open("rb") as file:
        manifest, found = describe(file, sha256)
    return manifest if found == sha256 else None


def describe(file: BinaryIO, name: str) -> tuple[Manifest, str]:
    """Read a stream, and return its manifest under this name and its hash. Raises OSError."""
    chunks = []
    whole = hashlib.sha256()
    size = 0
    while data := file.read(CHUNK_BYTES):
        chunks.append(hashlib.sha256(data).digest())
        whole.update(data)
        size += len(data)
    tensors = (NamedSpec(_BYTES, "uint8", (size,)),)
    return Manifest(name, VERSION, tensors, CHUNK_BYTES, tuple(chunks)), whole.hexdigest()


def layout_of(file: NamedFile) -> Manifest:
    """Return how a file is divided into chunks, with zeros for their hashes."""
    tensors = (NamedSpec(_BYTES, "uint8", (file.byte_count,)),)
    count = -(-file.byte_count // CHUNK_BYTES)
    return Manifest(file.sha256, VERSION, tensors, CHUNK_BYTES, (bytes(32),) * count)


def check_file_untrusted(manifest: Manifest, *, bytes_max: int) -> None:
    """Check that a manifest describes a file of at most `bytes_max`. Raises RemoteProtocolError."""
    specs = [(tensor.name, tensor.dtype, len(tensor.shape)) for tensor in manifest.tensors]
    if specs != [(_BYTES, "uint8", 1)]:
        raise RemoteProtocolError("the manifest of a file names one tensor of bytes")
    if not 0 < manifest.byte_count <= bytes_max:
        raise RemoteProtocolError(
            f"the file has {manifest.byte_count:,} bytes, and at most {bytes_max:,} are expected"
        )
