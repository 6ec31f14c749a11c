"""A model directory whose weight files contain only what this node's stage needs.

The run's `pipeline.weights_sha256` covers the hash of every chunk, so chunks are verified without
the rest of their file, and any member can pass on those that it has.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from trio.to_thread import run_sync

from murmura.protocols.errors import DataError, RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.run.files import NamedFile
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.inputs.files.chunk_file import ChunkFile
from murmura.swarm.inputs.files.chunk_sources import MemberSource, bytes_in, covering
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.inputs.files.weights import (
    PREFIX_BYTES,
    header_span,
    manifests_digest,
    may_be_tied,
    stage_tensors,
    tensor_spans,
)
from murmura.swarm.inputs.model_files.folder import PARTIAL_LIST, SPARSE_SUFFIX, is_weight_file
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.chunks import FetchError
from murmura.swarm.runtime.state.files import replacing, sync_path, write_all
from murmura.swarm.runtime.state.manifest import Manifest

_MANIFEST_SUFFIX: Final = ".chunks"
_SAMPLE_CHUNKS: Final = 32


class SparseModel:
    """Methods raise FetchError, DataError and OSError, and resume when they are called again.

    Args:
      files: the run's verified list of model files.
      digest: the run's `pipeline.weights_sha256`.
      bytes_max: the most that one request may need.
    """

    def __init__(
        self,
        folder: Path,
        files: Iterable[NamedFile],
        digest: str,
        *,
        caller: Caller,
        codec: ComputeThread,
        given: GivenFiles,
        bytes_max: int,
    ) -> None:
        self._folder = folder
        self._named = sorted(file for file in files if is_weight_file(file.name))
        self._digest = digest
        self._members = MemberSource(caller, codec)
        self._given = given
        self._bytes_max = bytes_max
        self._verified: dict[ChunkFile, set[int]] = {}
        """Each weight file, with the chunks that this process has checked."""
        self._lock = trio.Lock()

    async def open(self, donors: Sequence[PeerID]) -> None:
        """Fetch the chunk hashes and the files' headers, and offer the files to members."""
        stored = await run_sync(stored_manifests, self._folder, self._named, self._digest)
        manifests = stored or await self._fetch_manifests(donors)
        self._verified = {file: set() for file in await run_sync(self._create, manifests)}
        for file in self._verified:
            self._given.offer_sparse(file.path, file.manifest)
            await self._fetch({file: [range(PREFIX_BYTES)]}, donors)
            await self._fetch({file: [await run_sync(header_span, file.path)]}, donors)

    async def fetch_stage(
        self,
        cut: Cut,
        donors: Sequence[PeerID],
        progress: Callable[[int, int], None],
        *,
        bytes_max: float = math.inf,
    ) -> None:
        """Download one stage's tensors. `progress` is called with (bytes done, total bytes)."""
        async with self._lock:
            await self._fetch(await run_sync(self._spans, cut), donors, progress, bytes_max)

    async def has_stage(self, cut: Cut) -> bool:
        """Tell whether all of a stage's tensors are on this disk."""
        for file, spans in (await run_sync(self._spans, cut)).items():
            for index in covering(spans, file.manifest.chunk_bytes) - self._verified[file]:
                if await run_sync(file.missing, [index]):
                    return False
                self._verified[file].add(index)
        return True

    async def is_served(self, cut: Cut, donors: Sequence[PeerID]) -> bool:
        """Tell whether a stage could be downloaded, by fetching evenly spaced chunks of it."""
        chunks = [
            (file, index)
            for file, spans in (await run_sync(self._spans, cut)).items()
            for index in sorted(covering(spans, file.manifest.chunk_bytes))
        ]
        try:
            for file, index in chunks[:: 1 + len(chunks) // _SAMPLE_CHUNKS]:
                await self._fetch({file: [file.manifest.chunk_range(index)]}, donors)
        except FetchError:
            return False
        return True

    async def complete(
        self,
        donors: Sequence[PeerID],
        progress: Callable[[int, int], None] = lambda done, total: None,
    ) -> None:
        """Fetch the rest, and turn the directory into an ordinary model."""
        async with self._lock:
            spans = {file: [range(file.manifest.byte_count)] for file in self._verified}
            await self._fetch(spans, donors, progress)
            await run_sync(make_whole, self._folder, self._named)

    async def _fetch_manifests(self, donors: Sequence[PeerID]) -> list[Manifest]:
        problem = "there is no donor"
        for donor in donors:
            try:
                found = [(await self._members.manifest(f, [donor]))[1] for f in self._named]
            except FetchError as error:
                problem = str(error)
                continue
            if manifests_digest(found) == self._digest:
                return found
            # Not blamed: the run file may be what is wrong.
            problem = f"the weights of peer {donor.short} do not match pipeline.weights_sha256"
        raise FetchError(problem)

    def _create(self, manifests: Sequence[Manifest]) -> list[ChunkFile]:
        files = []
        for named, manifest in zip(self._named, manifests, strict=True):
            if not PREFIX_BYTES <= manifest.byte_count == named.byte_count:
                raise DataError(f"pipeline.weights_sha256 does not describe {named.name}")
            with replacing(self._folder / (named.name + _MANIFEST_SUFFIX)) as file:
                write_all(file, manifest.to_bytes())
            files.append(ChunkFile(self._folder / (named.name + SPARSE_SUFFIX), manifest))
        return files

    def _spans(self, cut: Cut) -> dict[ChunkFile, list[range]]:
        stored = {file: tensor_spans(file.path) for file in self._verified}
        tied = may_be_tied(self._folder)
        wanted = stage_tensors([n for spans in stored.values() for n in spans], cut, tied=tied)
        return {file: [spans[n] for n in wanted & spans.keys()] for file, spans in stored.items()}

    async def _fetch(
        self,
        spans: dict[ChunkFile, list[range]],
        donors: Sequence[PeerID],
        progress: Callable[[int, int], None] = lambda done, total: None,
        bytes_max: float = math.inf,
    ) -> None:
        wanted = {file: covering(spans[file], file.manifest.chunk_bytes) for file in spans}
        sizes = {file: bytes_in(file.manifest, wanted[file]) for file in spans}
        later = total = sum(sizes.values())
        check_download(total, min(bytes_max, self._bytes_max))

        def tell(remaining: int) -> None:
            progress(total - later - remaining, total)

        for file, chunks in wanted.items():
            later -= sizes[file]
            unchecked = sorted(chunks - self._verified[file])
            missing = await run_sync(file.missing, unchecked, abandon_on_cancel=True)
            self._verified[file] |= chunks.difference(missing)
            await self._members.fill(file, missing, donors, tell)
            self._verified[file] |= chunks


def check_download(byte_count: int, bytes_max: float) -> None:
    """Raise DataError if a download exceeds the operator's limit."""
    if byte_count > bytes_max:
        raise DataError(
            f"this node needs {byte_count / 1e6:,.0f} MB of the run's model, more than"
            " `murmura run --fetch-max-mb N` allows"
        )


def make_whole(folder: Path, weights: Iterable[NamedFile]) -> None:
    """Give complete sparse files their ordinary names. Raises OSError.

    Links instead of renaming: a stage may be loading, and a crash must leave a valid directory.
    """
    for file in weights:
        path = folder / (file.name + SPARSE_SUFFIX)
        sync_path(path)
        with suppress(FileExistsError):
            (folder / file.name).hardlink_to(path)
    (folder / PARTIAL_LIST).unlink(missing_ok=True)


def stored_manifests(folder: Path, weights: Sequence[NamedFile], digest: str) -> list[Manifest]:
    """Return the manifests of the sorted weight files; none unless all are intact."""
    with suppress(OSError, RemoteProtocolError, SchemaError):
        paths = (folder / (file.name + _MANIFEST_SUFFIX) for file in weights)
        manifests = [decode(Manifest, unpack_untrusted(path.read_bytes())) for path in paths]
        if manifests_digest(manifests) == digest:
            return manifests
    return []
