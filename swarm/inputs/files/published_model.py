"""Like `SparseModel`, for a run that knows only the hashes that the Hub publishes."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

import trio
from trio.to_thread import run_sync

from murmura.protocols.errors import DataError
from murmura.protocols.ids import PeerID
from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.files.chunk_sources import HubSource, MemberSource
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.inputs.files.published_file import PublishedFile, Wanted
from murmura.swarm.inputs.files.sparse_model import check_download, make_whole
from murmura.swarm.inputs.files.weights import (
    PREFIX_BYTES,
    may_be_tied,
    stage_tensors,
    tensor_spans,
)
from murmura.swarm.inputs.model_files.folder import is_weight_file, shards_by_tensor
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.runtime.state.manifest import CHUNK_BYTES, CHUNKS_MAX

log = logging.getLogger(__name__)


class PublishedModel:
    """Methods raise FetchError, DataError and OSError, and resume when they are called again.

    Args:
      files: the run's verified list of model files.
      bytes_max: the most that one request may download.
    """

    def __init__(
        self,
        folder: Path,
        files: Iterable[NamedFile],
        *,
        hub: HubSource,
        members: MemberSource,
        given: GivenFiles,
        bytes_max: int,
    ) -> None:
        weights = sorted(file for file in files if is_weight_file(file.name))
        for file in weights:
            if not PREFIX_BYTES <= file.byte_count <= CHUNKS_MAX * CHUNK_BYTES:
                raise DataError(f"{file.name} does not have the size of a safetensors file")
        self._folder = folder
        self._files = [PublishedFile(folder, file, hub, members) for file in weights]
        self._hub = hub
        self._given = given
        self._bytes_max = bytes_max
        self._relayed_bytes = 0
        self._lock = trio.Lock()

    async def open(self, donors: Sequence[PeerID]) -> None:
        """Offer what this node has to members."""
        for file in self._files:
            await run_sync(file.open)
            self._offer(file)

    async def fetch_stage(
        self,
        cut: Cut,
        donors: Sequence[PeerID],
        progress: Callable[[int, int], None],
        *,
        bytes_max: float = math.inf,
    ) -> None:
        """Download one stage's tensors. `progress` is called with (bytes done, total bytes)."""
        tied = await run_sync(may_be_tied, self._folder)
        index = await run_sync(shards_by_tensor, self._folder) if len(self._files) > 1 else {}
        shards = {index[name] for name in stage_tensors(index, cut, tied=tied)}

        def wanted(path: Path) -> list[range]:
            spans = tensor_spans(path)
            names = stage_tensors(index.keys() | spans.keys(), cut, tied=tied)
            return [spans[name] for name in names & spans.keys()]

        # A stage is loaded from all files that are present, whatever the index says about them.
        files = [f for f in self._files if not index or f.named.name in shards or f.path.exists()]
        async with self._lock:
            await self._fetch(files, wanted, donors, progress, bytes_max)
            for file in self._files:
                await run_sync(file.discard_download)

    async def complete(
        self, donors: Sequence[PeerID], progress: Callable[[int, int], None]
    ) -> None:
        """Fetch the rest, and turn the directory into an ordinary model."""
        async with self._lock:
            await self._fetch(self._files, _everything, donors, progress)
            await run_sync(make_whole, self._folder, [file.named for file in self._files])

    async def relay(self, sha256: str) -> None:
        """Start passing on a file from the Hub, for a member that cannot get it there."""
        file = next((file for file in self._files if file.named.sha256 == sha256), None)
        if file is None or self._lock.locked():  # this node's own download comes first
            return
        total = self._relayed_bytes + file.named.byte_count
        if total > self._bytes_max and not self._hub.model.repository.uses_token:
            return  # peers have chosen this model, and may not make a node read any amount
        if file.manifest is None:
            await file.learn_hashes()
        if file.manifest is not None:
            log.info("passing on a file from the Hub to members: name=%s", file.named.name)
            self._relayed_bytes = total
            self._offer(file)

    async def _fetch(
        self,
        files: Sequence[PublishedFile],
        wanted: Wanted,
        donors: Sequence[PeerID],
        progress: Callable[[int, int], None],
        bytes_max: float = math.inf,
    ) -> None:
        sizes = []
        for file in files:
            await run_sync(file.open)
            sizes.append(await run_sync(file.missing_bytes, wanted, abandon_on_cancel=True))
        total = sum(sizes)
        check_download(total, min(bytes_max, self._bytes_max))

        def tell(end: int, remaining: int) -> None:
            progress(end - remaining, total)

        end = 0
        for file, size in zip(files, sizes, strict=True):
            end += size
            if size:
                await file.fetch(wanted, donors, partial(tell, end))
                self._offer(file)
        if total:
            log.info("fetched and verified the model's weights: bytes=%d", total)

    def _offer(self, file: PublishedFile) -> None:
        if file.manifest is not None:
            self._given.offer_sparse(file.path, file.manifest, elsewhere=file.chunk_from_hub)


def _everything(path: Path) -> list[range]:
    return [range(path.stat().st_size)]
