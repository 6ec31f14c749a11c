"""A model directory whose weight files contain only what this node's stage needs.

The run's `pipeline.weights_sha256` covers the hash of every chunk, so chunks are verified without
the rest of their file, and any member can pass on those that it has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio
from trio.to_thread import run_sync

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.run.files import NamedFile
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.calls import Caller
from murmura.swarm.data.errors import DataError
from murmura.swarm.files.chunk_file import ChunkFile
from murmura.swarm.files.giving import GivenFiles
from murmura.swarm.files.manifests import FILES_SERVICE, VERSION
from murmura.swarm.files.weights import (
    PREFIX_BYTES,
    header_span,
    manifests_digest,
    stage_tensors,
    tensor_spans,
)
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.model_files.folder import (
    CONFIG,
    PARTIAL_LIST,
    SPARSE_SUFFIX,
    is_weight_file,
    read_json,
)
from murmura.swarm.models.cut import Cut
from murmura.swarm.state.chunks import ChunkFetch, FetchError
from murmura.swarm.state.fetch import FetchPlan
from murmura.swarm.state.files import replacing, write_all
from murmura.swarm.state.manifest import Manifest
from murmura.swarm.system.calls import flush

_MANIFEST_SUFFIX: Final = ".chunks"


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
        self._chunks = partial(ChunkFetch, caller, codec, version=VERSION, service=FILES_SERVICE)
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
        self, cut: Cut, donors: Sequence[PeerID], progress: Callable[[int, int], None]
    ) -> None:
        """Download one stage's tensors. `progress` is called with (bytes done, total bytes)."""
        async with self._lock:
            await self._fetch(await run_sync(self._spans, cut), donors, progress)

    async def complete(self, donors: Sequence[PeerID]) -> None:
        """Fetch the rest, and turn the directory into an ordinary model."""
        async with self._lock:
            await self._fetch({f: [range(f.manifest.byte_count)] for f in self._verified}, donors)
            await run_sync(self._publish)

    async def _fetch_manifests(self, donors: Sequence[PeerID]) -> list[Manifest]:
        problem = "there is no donor"
        for donor in donors:
            try:
                found = [
                    (await self._chunks(part=f.sha256).manifest([donor]))[1] for f in self._named
                ]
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
        tied = bool(read_json(self._folder / CONFIG).get("tie_word_embeddings", True))
        wanted = stage_tensors([n for spans in stored.values() for n in spans], cut, tied=tied)
        return {file: [spans[n] for n in wanted & spans.keys()] for file, spans in stored.items()}

    async def _fetch(
        self,
        spans: dict[ChunkFile, list[range]],
        donors: Sequence[PeerID],
        progress: Callable[[int, int], None] = lambda done, total: None,
    ) -> None:
        wanted = {file: _covering(spans[file], file.manifest.chunk_bytes) for file in spans}
        sizes = {f: sum(len(f.manifest.chunk_range(i)) for i in wanted[f]) for f in spans}
        later = total = sum(sizes.values())
        if total > self._bytes_max:
            raise DataError(
                f"this node needs {total / 1e6:,.0f} MB of the run's model, more than `murmura run --fetch-max-mb N` allows"
            )

        def tell(done: int, file_bytes: int) -> None:
            progress(total - later - (file_bytes - done), total)

        for file, chunks in wanted.items():
            later -= sizes[file]
            fetch = self._chunks(part=file.manifest.part, progress=tell)
            missing = await self._missing(file, chunks)
            await run_sync(file.reserve, missing)
            while missing:
                # A donor with another stage fails repeatedly and is dropped, although it may have
                # later chunks. A single chunk is asked of every donor.
                first = self._chunks(part=file.manifest.part)
                await first.run(_plan(file.manifest, missing[:1], donors), file, file.manifest)
                with suppress(FetchError):
                    await fetch.run(_plan(file.manifest, missing[1:], donors), file, file.manifest)
                missing = await self._missing(file, chunks)

    async def _missing(self, file: ChunkFile, chunks: set[int]) -> list[int]:
        unchecked = sorted(chunks - self._verified[file])
        missing = await run_sync(file.missing, unchecked, abandon_on_cancel=True)
        self._verified[file] |= chunks.difference(missing)
        return missing

    def _publish(self) -> None:
        """Link instead of renaming: a stage may be loading, and a crash must leave a valid directory."""
        for named, file in zip(self._named, self._verified, strict=True):
            flush(file.descriptor)
            with suppress(FileExistsError):
                (self._folder / named.name).hardlink_to(file.path)
        (self._folder / PARTIAL_LIST).unlink(missing_ok=True)


def stored_manifests(folder: Path, weights: Sequence[NamedFile], digest: str) -> list[Manifest]:
    """Return the manifests of the sorted weight files; none unless all are intact."""
    with suppress(OSError, RemoteProtocolError, SchemaError):
        paths = (folder / (file.name + _MANIFEST_SUFFIX) for file in weights)
        manifests = [decode(Manifest, unpack_untrusted(path.read_bytes())) for path in paths]
        if manifests_digest(manifests) == digest:
            return manifests
    return []


def _covering(spans: Iterable[range], chunk_bytes: int) -> set[int]:
    return {
        index
        for span in filter(None, spans)
        for index in range(span.start // chunk_bytes, (span.stop - 1) // chunk_bytes + 1)
    }


def _plan(manifest: Manifest, chunks: Sequence[int], donors: Sequence[PeerID]) -> FetchPlan:
    plan = FetchPlan(manifest, donors)
    for index in set(range(len(manifest.chunks))).difference(chunks):
        plan.have(index)
    return plan
