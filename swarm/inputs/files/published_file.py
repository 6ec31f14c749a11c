"""One weight file of a Hub model, of which this node keeps only some chunks.

The published hash covers the whole file. So the file is downloaded whole once, under a name that
nothing loads or serves, and checked. That yields trusted chunk hashes, by which later parts are
verified alone.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeAlias

from trio.to_thread import run_sync

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.files.chunk_file import ChunkFile
from murmura.swarm.inputs.files.chunk_sources import (
    HubSource,
    MemberSource,
    Remaining,
    bytes_in,
    covering,
)
from murmura.swarm.inputs.files.manifests import layout_of, manifest_of
from murmura.swarm.inputs.files.weights import header_span
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.model_files.folder import SPARSE_SUFFIX
from murmura.swarm.runtime.state.chunks import FetchError
from murmura.swarm.runtime.state.files import publish, replacing, write_all
from murmura.swarm.runtime.state.manifest import CHUNK_BYTES, Manifest, manifest_untrusted

log = logging.getLogger(__name__)

UNVERIFIED_SUFFIX: Final = ".unverified"
_MANIFEST_SUFFIX: Final = ".verified"
_ROOT_BYTES: Final = 32
_WRONG_HASH_PAUSE_S: Final = 600.0
"""Each attempt downloads gigabytes."""

Wanted: TypeAlias = Callable[[Path], list[range]]
"""Returns the bytes to keep of a file whose header is verified. Called in a thread."""


class PublishedFile:
    """Methods raise FetchError, DataError and OSError, and resume when they are called again."""

    def __init__(
        self, folder: Path, named: NamedFile, hub: HubSource, members: MemberSource
    ) -> None:
        self.named = named
        self.path = folder / (named.name + SPARSE_SUFFIX)
        self.manifest: Manifest | None = None
        """Known once this node has seen the whole file with the published hash."""
        self._download = folder / (named.name + UNVERIFIED_SUFFIX)
        self._hub = hub
        self._relay = HubSource(hub.model)
        """Its failures must not pause this node's own downloads."""
        self._members = members
        self._false: set[PeerID] = set()
        """Members whose chunk hashes were those of another file."""

    def open(self) -> None:
        """Load the chunk hashes, and delete a copy whose header they do not confirm. Blocks."""
        self.manifest = self.manifest or verified_manifest(self.path.parent, self.named)
        if self.path.exists() and not self._has_header():
            self.path.unlink()

    def missing_bytes(self, wanted: Wanted) -> int:
        """Return what `fetch` would download. Blocks."""
        if self.manifest is None or not self.path.exists():
            return self.named.byte_count
        return bytes_in(self.manifest, self._missing(ChunkFile(self.path, self.manifest), wanted))

    async def fetch(self, wanted: Wanted, donors: Sequence[PeerID], remaining: Remaining) -> None:
        if self.manifest is None or not self.path.exists():
            manifest = await self._whole_from_hub(remaining)
            manifest = manifest or await self._whole_from_members(donors, remaining)
            await run_sync(self._keep, manifest, wanted)
            return
        file = await run_sync(ChunkFile, self.path, self.manifest)
        missing = await run_sync(self._missing, file, wanted, abandon_on_cancel=True)

        def store(index: int, data: bytes) -> None:
            file.write(index, self._checked(index, data))

        if not await self._hub.read(self.named, file.manifest, missing, store, remaining):
            missing = await run_sync(file.missing, missing, abandon_on_cancel=True)
            await self._members.fill(file, missing, donors, remaining)

    def discard_download(self) -> None:
        """Delete an unfinished download, such as one for a stage that went to another node. Blocks."""
        self._download.unlink(missing_ok=True)

    async def learn_hashes(self) -> None:
        """Try to read the file from the Hub only for its chunk hashes, storing none of it."""
        layout = layout_of(self.named)
        whole = hashlib.sha256()
        hashes = []

        def add(index: int, data: bytes) -> None:
            whole.update(data)
            hashes.append(hashlib.sha256(data).digest())

        if not await self._relay.read(self.named, layout, range(len(layout.chunks)), add):
            return
        if whole.hexdigest() == self.named.sha256:
            await run_sync(self._remember, replace(layout, chunks=tuple(hashes)))
        else:
            self._relay.failed(self._wrong_hash, _WRONG_HASH_PAUSE_S)

    async def chunk_from_hub(self, index: int) -> bytes | None:
        """Try to download a verified chunk without storing it. Requires the manifest."""
        if not self._relay.is_available:
            return None
        try:
            data = await self._hub.read_ahead.chunk(self.named, index)
            return await run_sync(self._checked, index, data)
        except (HubError, OSError) as error:
            self._relay.failed(str(error))
            return None

    async def _whole_from_hub(self, remaining: Remaining) -> Manifest | None:
        while self._hub.is_available:
            file = await run_sync(ChunkFile, self._download, layout_of(self.named))
            holes = await run_sync(file.holes, abandon_on_cancel=True)
            await run_sync(file.reserve, holes)
            if not await self._hub.read(self.named, file.manifest, holes, file.write, remaining):
                break
            if manifest := await self._verify():
                return manifest
            if file.is_new:  # otherwise, the earlier part may have been the wrong one
                self._hub.failed(self._wrong_hash, _WRONG_HASH_PAUSE_S)
        return None

    async def _whole_from_members(self, donors: Sequence[PeerID], remaining: Remaining) -> Manifest:
        donors = [donor for donor in donors if donor not in self._false]
        author, claimed = await self._members.manifest(self.named, donors)
        if (claimed.byte_count, claimed.chunk_bytes) == (self.named.byte_count, CHUNK_BYTES):
            file = await run_sync(ChunkFile, self._download, claimed)
            chunks = range(len(claimed.chunks))
            missing = await run_sync(file.missing, chunks, abandon_on_cancel=True)
            await self._members.fill(file, missing, donors, remaining)
            if manifest := await self._verify():
                return manifest
        self._false.add(author)
        problem = f"{self.named.name} from peer {author.short} does not have the published hash"
        log.warning("%s", problem)
        raise FetchError(problem)

    async def _verify(self) -> Manifest | None:
        """Return the download's manifest, or delete it if it has the wrong hash."""
        sha256 = self.named.sha256
        manifest = await run_sync(manifest_of, self._download, sha256, abandon_on_cancel=True)
        if manifest is None:
            await run_sync(self._download.unlink)
        return manifest

    def _keep(self, manifest: Manifest, wanted: Wanted) -> None:
        """Replace the verified download by its wanted chunks."""
        self._remember(manifest)
        chunks = _chunks_of(self._download, wanted)
        if len(chunks) == len(manifest.chunks):
            publish(self._download, self.path)
            return
        source = ChunkFile(self._download, manifest)
        with replacing(self.path) as target:
            target.truncate(manifest.byte_count)
            for index in chunks:
                target.seek(index * CHUNK_BYTES)
                write_all(target, source.read(index))
        self._download.unlink()

    def _remember(self, manifest: Manifest) -> None:
        self.manifest = manifest
        with replacing(self.path.with_suffix(_MANIFEST_SUFFIX)) as file:
            write_all(file, manifest.root + manifest.to_bytes())

    def _has_header(self) -> bool:
        if self.manifest is None:
            return False
        file = ChunkFile(self.path, self.manifest)
        return not (file.missing([0]) or self._missing(file, lambda path: []))

    def _missing(self, file: ChunkFile, wanted: Wanted) -> list[int]:
        return file.missing(_chunks_of(self.path, wanted))

    def _checked(self, index: int, data: bytes) -> bytes:
        assert self.manifest is not None
        if hashlib.sha256(data).digest() != self.manifest.chunks[index]:
            raise HubError(self._wrong_hash)
        return data

    @property
    def _wrong_hash(self) -> str:
        return f"{self.named.name} from the Hub or its cache does not have the published hash"


def verified_manifest(folder: Path, named: NamedFile) -> Manifest | None:
    """Return the chunk hashes that this node has computed for a file, if they are intact."""
    with suppress(OSError, RemoteProtocolError):
        stored = (folder / (named.name + _MANIFEST_SUFFIX)).read_bytes()
        return manifest_untrusted(stored[_ROOT_BYTES:], stored[:_ROOT_BYTES])
    return None


def _chunks_of(path: Path, wanted: Wanted) -> list[int]:
    return sorted(covering([range(header_span(path).stop), *wanted(path)], CHUNK_BYTES))
