"""Resumable download of a file by its hash from members, directly to disk.

The hash covers only the whole file, so a donor's chunk list is untrusted. Chunks are checked against
the list, and the file against the hash. On a mismatch, the list's sender is blamed and others tried.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.swarm.inputs.files.chunk_file import ChunkFile
from murmura.swarm.inputs.files.manifests import FILES_SERVICE, VERSION, check_file_untrusted
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.state.chunks import ChunkFetch, FetchError
from murmura.swarm.runtime.state.fetch import FetchPlan
from murmura.swarm.runtime.state.files import PARTIAL_SUFFIX
from murmura.swarm.runtime.state.manifest import Manifest
from murmura.swarm.runtime.system.calls import flush, reserve

_READ_BYTES: Final = 1 << 20


class FileFetcher:
    """A node's file downloader. `codec` is the thread for hashing."""

    def __init__(
        self, caller: Caller, codec: ComputeThread, *, service: str = FILES_SERVICE
    ) -> None:
        self._service = service
        self._caller = caller
        self._codec = codec
        self._false: set[PeerID] = set()
        """Peers that sent a wrong file. They are not asked again."""

    async def fetch(
        self,
        path: Path,
        sha256: str,
        donors: Sequence[PeerID],
        *,
        bytes_max: int,
        progress: Callable[[int, int], None] = lambda done, total: None,
    ) -> PeerID:
        """Download the file with this hash, renaming it to `path` when done. Raises FetchError, OSError.

        Returns the first donor that has it.

        Args:
          bytes_max: Larger files are rejected.
          progress: Called with (bytes done, total bytes).
        """
        donors = [donor for donor in donors if donor not in self._false]
        chunks = ChunkFetch(
            self._caller,
            self._codec,
            part=sha256,
            version=VERSION,
            service=self._service,
            progress=progress,
        )
        author, manifest = await self._manifest(chunks, donors, bytes_max)
        partial = path.with_name(path.name + PARTIAL_SUFFIX)
        target = await trio.to_thread.run_sync(_PartialFile, partial, manifest)
        plan = FetchPlan(manifest, donors)
        for chunk in await self._codec.run_own(target.whole_chunks):
            plan.have(chunk)
        await chunks.run(plan, target, manifest)
        if not await self._codec.run_own(target.keep, path, sha256):
            self._blame(author, "sent a file that does not match the requested hash")
            raise FetchError("the downloaded file has the wrong hash")
        return author

    async def fetch_untrusted(
        self, name: str, donors: Sequence[PeerID], *, bytes_max: int
    ) -> tuple[PeerID, bytes]:
        """Return a donor, and what it serves under a name that is not a hash. Raises FetchError."""
        chunks = ChunkFetch(
            self._caller, self._codec, part=name, version=VERSION, service=self._service
        )
        donors = [donor for donor in donors if donor not in self._false]
        author, manifest = await self._manifest(chunks, donors, bytes_max)
        target = _InMemory(manifest)
        await chunks.run(FetchPlan(manifest, [author]), target, manifest)
        return author, bytes(target.content)

    async def _manifest(
        self, chunks: ChunkFetch, donors: Sequence[PeerID], bytes_max: int
    ) -> tuple[PeerID, Manifest]:
        author, manifest = await chunks.manifest(donors)
        try:
            check_file_untrusted(manifest, bytes_max=bytes_max)
        except RemoteProtocolError as error:
            self._blame(author, str(error))
            raise FetchError(str(error)) from error
        return author, manifest

    def _blame(self, peer: PeerID, reason: str) -> None:
        self._false.add(peer)
        self._caller.guard.fault(peer, RemoteProtocolError(reason, peer))


class _InMemory:
    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self.content = bytearray(manifest.byte_count)

    def chunk(self, index: int) -> memoryview:
        span = self._manifest.chunk_range(index)
        return memoryview(self.content)[span.start : span.stop]


class _PartialFile(ChunkFile):
    """A file that is being fetched completely."""

    def __init__(self, path: Path, manifest: Manifest) -> None:
        try:
            super().__init__(path, manifest)
            reserve(self.descriptor, 0, manifest.byte_count, on_block=advance)
        except OSError:
            path.unlink(missing_ok=True)
            raise

    def whole_chunks(self) -> set[int]:
        """Return the chunks that are already on disk."""
        chunks = range(0 if self.is_new else len(self.manifest.chunks))
        return set(chunks).difference(self.missing(chunks))

    def keep(self, path: Path, sha256: str) -> bool:
        """Rename the file to `path` if it has this hash, otherwise delete it."""
        with self.path.open("rb") as file:
            digest = hashlib.sha256()
            while data := file.read(_READ_BYTES):
                digest.update(data)
                advance()
            flush(file.fileno())
        if digest.hexdigest() != sha256:
            self.path.unlink()
            return False
        self.path.replace(path)
        return True
