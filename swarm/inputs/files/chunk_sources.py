"""Fills chunks of a weight file from members or from the Hub."""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import trio
from trio.to_thread import run_sync

from murmura.protocols.ids import PeerID
from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.files.chunk_file import ChunkFile
from murmura.swarm.inputs.files.hub_model import HubModel
from murmura.swarm.inputs.files.manifests import FILES_SERVICE, VERSION
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.hub.read_ahead import ReadAhead
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.chunks import PREPARE_BYTES_PER_S, ChunkFetch, FetchError
from murmura.swarm.runtime.state.fetch import FetchPlan
from murmura.swarm.runtime.state.manifest import CHUNK_BYTES, Manifest

log = logging.getLogger(__name__)

_HUB_PAUSE_S: Final = 20.0

Remaining: TypeAlias = Callable[[int], None]
"""Called with the bytes that a file still lacks."""


class MemberSource:
    """Members that each have some chunks. Methods raise FetchError and OSError."""

    def __init__(self, caller: Caller, codec: ComputeThread) -> None:
        self._fetch = partial(ChunkFetch, caller, codec, version=VERSION, service=FILES_SERVICE)

    async def manifest(self, file: NamedFile, donors: Sequence[PeerID]) -> tuple[PeerID, Manifest]:
        """Return a donor, and the chunk hashes that it claims."""
        prepare_s = file.byte_count / PREPARE_BYTES_PER_S
        try:
            return await self._fetch(part=file.sha256, prepare_s=prepare_s).manifest(donors)
        except FetchError as error:
            raise FetchError(f"{file.name} is not on offer") from error

    async def fill(
        self, file: ChunkFile, missing: list[int], donors: Sequence[PeerID], remaining: Remaining
    ) -> None:
        """Write chunks that match the file's manifest."""
        manifest = file.manifest
        first = self._fetch(part=manifest.part)
        rest = self._fetch(part=manifest.part, progress=lambda done, total: remaining(total - done))
        await run_sync(file.reserve, missing)
        while missing:
            # A donor with another stage fails repeatedly and is dropped, although it may have
            # later chunks. A single chunk is asked of every donor.
            await first.run(_plan(manifest, missing[:1], donors), file, manifest)
            with suppress(FetchError):
                await rest.run(_plan(manifest, missing[1:], donors), file, manifest)
            missing = await run_sync(file.missing, missing, abandon_on_cancel=True)


class HubSource:
    """The Hub, which is not asked for a while after a failure."""

    def __init__(self, model: HubModel) -> None:
        self.model = model
        self.read_ahead = ReadAhead(model.chunks, CHUNK_BYTES)
        self.problem = ""
        """The last failure."""
        self._resume_s = -math.inf

    @property
    def is_available(self) -> bool:
        return trio.current_time() >= self._resume_s

    def failed(self, problem: str, pause_s: float = _HUB_PAUSE_S) -> None:
        if problem != self.problem:
            log.info("not using the Hub for now: %s", problem)
        self.problem = problem
        self._resume_s = trio.current_time() + pause_s

    async def read(
        self,
        file: NamedFile,
        layout: Manifest,
        chunks: Iterable[int],
        store: Callable[[int, bytes], object],
        remaining: Remaining = lambda byte_count: None,
    ) -> bool:
        """Pass unverified chunks to `store`, in order and in a thread. Return whether all arrived.

        Raises OSError.
        """
        missing = sorted(set(chunks))
        if missing and not self.is_available:
            return False
        left_bytes = bytes_in(layout, missing)
        arriving = self._download(file, layout, missing)
        try:
            while chunk := await run_sync(next, arriving, None, abandon_on_cancel=True):
                index, data = chunk
                await run_sync(store, index, data)
                left_bytes -= len(data)
                remaining(left_bytes)
        except HubError as error:
            self.failed(str(error))
            return False
        return True

    def _download(
        self, file: NamedFile, layout: Manifest, chunks: Sequence[int]
    ) -> Iterator[tuple[int, bytes]]:
        """Make one request for each series of consecutive chunks."""
        for _, pairs in itertools.groupby(enumerate(chunks), lambda pair: pair[1] - pair[0]):
            series = [index for _, index in pairs]
            span = range(layout.chunk_range(series[0]).start, layout.chunk_range(series[-1]).stop)
            arriving = self.model.chunks(file, span)
            for index in series:
                data = next(arriving, b"")
                if len(data) != len(layout.chunk_range(index)):
                    raise HubError(f"the Hub's {file.name} is shorter than the run's")
                yield index, data


def covering(spans: Iterable[range], chunk_bytes: int) -> set[int]:
    """Return the chunks that contain these bytes."""
    return {
        index
        for span in filter(None, spans)
        for index in range(span.start // chunk_bytes, (span.stop - 1) // chunk_bytes + 1)
    }


def bytes_in(manifest: Manifest, chunks: Iterable[int]) -> int:
    return sum(len(manifest.chunk_range(index)) for index in chunks)


def _plan(manifest: Manifest, chunks: Sequence[int], donors: Sequence[PeerID]) -> FetchPlan:
    plan = FetchPlan(manifest, donors)
    for index in set(range(len(manifest.chunks))).difference(chunks):
        plan.have(index)
    return plan
