"""Converts a part's state at one version to and from immutable bytes.

A snapshot owns a copy, so it can be served for as long as needed while training continues.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.errors import LocalProtocolError, RemoteProtocolError
from murmura.protocols.frames import DTYPE_BYTES, TensorSpec
from murmura.swarm.runtime.calls.messages import WireTensor
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.module import PARAMETERS, SECOND_MOMENT
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.state.manifest import (
    CHUNK_BYTES,
    Manifest,
    NamedSpec,
    check_tensors_untrusted,
)
from murmura.swarm.runtime.tensors.wire import bytes_of, check_finite_untrusted, from_wire, spec_of

_RESIDENT_CHUNKS: Final = 16
"""Resident chunks of a download. Exceeds the number that can be waiting to be stored."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A manifest and the bytes it describes, read-only."""

    manifest: Manifest
    data: memoryview
    spooled: Tensor | None = None
    """The same bytes, if they may be on disk."""

    @classmethod
    def of(
        cls,
        tensors: Mapping[str, Tensor],
        *,
        part: str,
        version: int,
        chunk_bytes: int = CHUNK_BYTES,
        folder: Path | None = None,
    ) -> Snapshot:
        """Copy and hash named tensors: about 1 s per GB. A large copy is spooled in `folder`."""
        return Packed.of(tensors, folder).hashed(part, version, chunk_bytes)

    def on_disk(self, folder: Path) -> Snapshot:
        """Return a copy that is spooled in `folder`, or this snapshot if the disk is full."""
        try:
            spooled = spool.new_file(self.data.nbytes, folder)
        except OSError:
            return Snapshot(self.manifest, self.data)
        data = spooled.numpy()
        data[:] = self.data
        spool.release(spooled)
        return Snapshot(self.manifest, data.data.toreadonly(), spooled)

    def chunk(self, index: int) -> memoryview:
        """Return the bytes of one chunk, no copy. Raises LocalProtocolError for one that does not exist."""
        if not 0 <= index < len(self.manifest.chunks):
            raise LocalProtocolError(f"there is no chunk {index} of {len(self.manifest.chunks)}")
        span = self.manifest.chunk_range(index)
        return self.data[span.start : span.stop]

    def read(self, index: int) -> bytes:
        """Return a copy of one chunk without keeping it resident. May wait for the disk."""
        if self.spooled is None:
            return bytes(self.chunk(index))
        span = self.manifest.chunk_range(index)
        chunk = self.spooled[span.start : span.stop]
        copied = chunk.clone()  # unlike bytes(), releases the GIL during page faults
        spool.release(chunk)
        return bytes(bytes_of(copied))


@dataclass(frozen=True, slots=True)
class Packed:
    """A copy of named tensors in the layout of `swarm.runtime.state.manifest`."""

    tensors: tuple[NamedSpec, ...]
    data: Tensor
    """(bytes,) uint8."""

    @classmethod
    def of(cls, tensors: Mapping[str, Tensor], folder: Path | None) -> Packed:
        specs = dict(sorted(expected_specs(tensors).items()))
        data = spool.empty(sum(spec.byte_count for spec in specs.values()), torch.uint8, folder)
        start = 0
        for name in specs:
            for block in spool.blocks(tensors[name]):
                if block.numel():
                    place = data[start : start + block.nbytes]
                    spool.release(place.copy_(block.cpu().contiguous().view(torch.uint8)))
                    start += block.nbytes
        return cls(tuple(NamedSpec(name, s.dtype, s.shape) for name, s in specs.items()), data)

    def hashed(self, part: str, version: int, chunk_bytes: int = CHUNK_BYTES) -> Snapshot:
        data = self.data.numpy().data.toreadonly()
        hashes = []
        for start in range(0, len(data), chunk_bytes):
            hashes.append(hashlib.sha256(data[start : start + chunk_bytes]).digest())
            spool.release(self.data[start : start + chunk_bytes])
            advance()
        manifest = Manifest(part, version, self.tensors, chunk_bytes, tuple(hashes))
        return Snapshot(manifest, data, self.data if spool.is_large(len(data)) else None)

    def unpack_untrusted(self, what: str = "") -> dict[str, Tensor]:
        """Return views of the tensors. Raises RemoteProtocolError for a value that is not finite."""
        tensors = {}
        start = 0
        whole = self.data.numpy().data
        for named in self.tensors:
            end = start + named.spec.byte_count
            data = whole[start:end]
            if start % DTYPE_BYTES[named.dtype]:  # not every CPU reads unaligned values
                data = memoryview(bytearray(data))
                spool.release(self.data[start:end])
            tensors[named.name] = tensor = from_wire(WireTensor(named.spec, data))
            for block in spool.blocks(tensor):
                check_finite_untrusted(block, what + named.name)
            start = end
        return spool.SpooledTensors(tensors)


class Restore:
    """A snapshot being received into a preallocated buffer, chunk by chunk."""

    def __init__(
        self, manifest: Manifest, expected: dict[str, TensorSpec], folder: Path | None = None
    ) -> None:
        """Allocate the buffer. Raises RemoteProtocolError if the manifest is not of the expected part.

        Args:
          expected: The local part's tensors (`expected_specs`), which also bound the allocation.
          folder: Directory in which a large state is spooled.
        """
        check_tensors_untrusted(manifest, expected)
        self.manifest = manifest
        self._packed = Packed(
            manifest.tensors, spool.empty(manifest.byte_count, torch.uint8, folder)
        )
        self._data = self._packed.data.numpy().data
        self._resident: deque[range] = deque()

    def chunk(self, index: int) -> memoryview:
        """Return the memory of one chunk: receive into it, or copy to it, then check its hash."""
        span = self.manifest.chunk_range(index)
        self._resident.append(span)
        if len(self._resident) > _RESIDENT_CHUNKS:
            stored = self._resident.popleft()
            spool.release(self._packed.data[stored.start : stored.stop])
        return self._data[span.start : span.stop]

    def fill_zeros(self) -> list[int]:
        """Write the chunks that have only zeros, and return them."""
        indices = self.manifest.chunks_of_zeros()
        zeros = bytes(self.manifest.chunk_bytes)
        for index in indices:
            self.chunk(index)[:] = zeros
        return indices

    def finish_untrusted(self) -> dict[str, Tensor]:
        """Return views of the received tensors. Raises RemoteProtocolError for non-finite values.

        Call it only after all chunks are verified. A bad value is then the fault of the members that
        committed the state, not of the donor, but it must still not reach our weights.
        """
        tensors = self._packed.unpack_untrusted("the snapshot's ")
        if "step" in tensors and int(tensors["step"]) != self.manifest.version:
            raise RemoteProtocolError("the snapshot's step is not the one its manifest names")
        return tensors


def expected_specs(tensors: Mapping[str, Tensor]) -> dict[str, TensorSpec]:
    """Describe named tensors, such as the local part's own `snapshot()`."""
    return {name: spec_of(tensor) for name, tensor in tensors.items()}


def with_second_moments(
    specs: Mapping[str, TensorSpec], stored: Iterable[NamedSpec]
) -> dict[str, TensorSpec]:
    """Add the second moments of a stored state that has more: earlier ones had them for Muon too."""
    further = {}
    for tensor in stored:
        group, _, name = tensor.name.partition("/")
        if group == SECOND_MOMENT and specs.get(f"{PARAMETERS}/{name}") == tensor.spec:
            further[tensor.name] = tensor.spec
    return further | dict(specs)
