"""A snapshot's manifest: its tensor specs and the hash of every chunk. Does not import torch.

A snapshot is its tensors' bytes (little-endian, C order), concatenated in name order and split into
chunks of `chunk_bytes`; the last may be shorter. The manifest's hash, the root, authenticates all of
it, so a peer that knows the root need not trust the donors.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Final

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import DTYPE_BYTES, TensorSpec, unpack_untrusted
from murmura.protocols.models.state_calls import PartName
from murmura.protocols.schema import Natural, Range, SchemaError, Size, encode
from murmura.protocols.wire.untrusted import decode_untrusted

CHUNK_BYTES: Final = 1024 * 1024
"""One second at 8 Mbit/s, so little is lost when switching donors."""
CHUNKS_MAX: Final = 1 << 20
SMALL_CHUNK_BYTES: Final = 64 * 1024
SMALL_CHUNKS_MAX: Final = 64
"""Maximum number of smaller chunks. Each costs a call, so tiny chunks would stall a fetch forever."""
TENSORS_MAX: Final = 1 << 16
MANIFEST_BYTES_MAX: Final = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class NamedSpec:
    """One tensor of a snapshot."""

    name: Annotated[str, Size(1, 256)]
    dtype: Annotated[str, Size(1, 16)]
    shape: Annotated[tuple[Natural, ...], Size(0, 8)]

    def __post_init__(self) -> None:
        if self.dtype not in DTYPE_BYTES:
            raise SchemaError("dtype", f"must be one of {', '.join(DTYPE_BYTES)}")

    @property
    def spec(self) -> TensorSpec:
        return TensorSpec(self.dtype, self.shape)


@dataclass(frozen=True)
class Manifest:
    """The table of contents of one part's state at one version."""

    part: PartName
    version: Natural
    """Optimizer steps applied, or whatever else the part counts."""
    tensors: Annotated[tuple[NamedSpec, ...], Size(0, TENSORS_MAX)]
    chunk_bytes: Annotated[int, Range(1, 64 * 1024 * 1024)]
    chunks: Annotated[tuple[Annotated[bytes, Size(32, 32)], ...], Size(0, CHUNKS_MAX)]
    """SHA-256 of each chunk."""

    def __post_init__(self) -> None:
        names = [tensor.name for tensor in self.tensors]
        if names != sorted(set(names)):
            raise SchemaError("tensors", "must be sorted by name, each name once")
        if len(self.chunks) != -(-self.byte_count // self.chunk_bytes):
            raise SchemaError("chunks", "must cover the tensors' bytes, no more")

    @cached_property
    def byte_count(self) -> int:
        return sum(tensor.spec.byte_count for tensor in self.tensors)

    @cached_property
    def root(self) -> bytes:
        """SHA-256 of `to_bytes`: what peers commit to or sign."""
        return hashlib.sha256(self.to_bytes()).digest()

    def to_bytes(self) -> bytes:
        return bytes(msgpack.packb(encode(self)))

    def chunks_of_zeros(self) -> list[int]:
        """Return the whole chunks that have only zeros, and so need no download."""
        digest = hashlib.sha256(bytes(self.chunk_bytes)).digest()
        whole = self.chunks[: self.byte_count // self.chunk_bytes]
        return [index for index, found in enumerate(whole) if found == digest]

    def chunk_range(self, index: int) -> range:
        """Return which of the snapshot's bytes chunk `index` holds."""
        start = index * self.chunk_bytes
        return range(start, min(start + self.chunk_bytes, self.byte_count))


def manifest_untrusted(raw: bytes | memoryview, root: bytes) -> Manifest:
    """Decode a donor's manifest. Raises RemoteProtocolError if it does not match the root."""
    if len(raw) > MANIFEST_BYTES_MAX or hashlib.sha256(raw).digest() != root:
        raise RemoteProtocolError(
            "these bytes are not the manifest that was asked for: their hash differs"
        )
    manifest = decode_untrusted(Manifest, unpack_untrusted(raw))
    if manifest.chunk_bytes < SMALL_CHUNK_BYTES and len(manifest.chunks) > SMALL_CHUNKS_MAX:
        raise RemoteProtocolError(f"not a manifest: chunks of {manifest.chunk_bytes} bytes")
    return manifest


def check_tensors_untrusted(manifest: Manifest, expected: dict[str, TensorSpec]) -> None:
    """Check that a snapshot has exactly the tensors this part needs, before anything is allocated for it.

    Raises RemoteProtocolError only.
    """
    found = {tensor.name: tensor.spec for tensor in manifest.tensors}
    if found.keys() != expected.keys():
        raise RemoteProtocolError(
            f"the snapshot has other tensors ({len(found)}) than this part ({len(expected)})"
        )
    for name, spec in expected.items():
        if found[name] != spec:
            raise RemoteProtocolError(
                f"the snapshot's {name} is {found[name].dtype} of shape {list(found[name].shape)}; "
                f"this part needs {spec.dtype} of shape {list(spec.shape)}"
            )
