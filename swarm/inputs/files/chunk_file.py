"""A file that is read and written by the chunks of a manifest, without holding it in memory."""

from __future__ import annotations

import hashlib
import mmap
import os
import weakref
from collections.abc import Iterable
from pathlib import Path

from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.state.manifest import Manifest
from murmura.swarm.runtime.system.calls import reserve


class ChunkFile:
    """A target for `ChunkFetch`. Chunks that were never reserved take no disk space. Methods raise OSError.

    The file is created if missing. It is closed with the last reference to this object, so no thread can outlive it.
    """

    def __init__(self, path: Path, manifest: Manifest) -> None:
        self.path = path
        self.manifest = manifest
        self._byte_count = manifest.byte_count
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        weakref.finalize(self, os.close, self.descriptor)
        self.is_new = os.fstat(self.descriptor).st_size != self._byte_count
        if self.is_new:
            os.ftruncate(self.descriptor, self._byte_count)

    def reserve(self, chunks: Iterable[int]) -> None:
        """Allocate disk space before `chunk` is written: a mapping that runs out of it kills the process."""
        for index in chunks:
            reserve(self.descriptor, *self._extent(index))

    def chunk(self, index: int) -> memoryview:
        """Map one chunk, for as long as the result is referenced."""
        start, size = self._extent(index)
        lead = start % mmap.ALLOCATIONGRANULARITY
        return memoryview(mmap.mmap(self.descriptor, lead + size, offset=start - lead))[lead:]

    def read(self, index: int) -> bytes:
        start, size = self._extent(index)
        return os.pread(self.descriptor, size, start)

    def write(self, index: int, data: bytes) -> None:
        self.reserve([index])
        self.chunk(index)[:] = data

    def holes(self) -> list[int]:
        """Return the chunks that are all zeros, as those that were never written are."""
        chunks = range(len(self.manifest.chunks))
        return [i for i in chunks if self.is_new or self.read(i) == bytes(self._extent(i)[1])]

    def missing(self, chunks: Iterable[int]) -> list[int]:
        """Return which of these chunks do not have their hash yet."""
        found = []
        for index in chunks:
            if hashlib.sha256(self.read(index)).digest() != self.manifest.chunks[index]:
                found.append(index)
            advance()
        return found

    def _extent(self, index: int) -> tuple[int, int]:
        start = index * self.manifest.chunk_bytes
        return start, min(self.manifest.chunk_bytes, self._byte_count - start)
