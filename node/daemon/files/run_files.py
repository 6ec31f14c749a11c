"""Fetches a run's missing model and text files from members or the Hub, and serves them to others."""

from __future__ import annotations

import logging
import math
import shutil
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import trio

from murmura.node.daemon.files.hub import hub_source, store_small_files
from murmura.node.daemon.files.run_end import RunEnd
from murmura.node.daemon.files.shards import ShardSupply
from murmura.node.daemon.files.sharing import share_files
from murmura.node.daemon.files.transfers import Transfers
from murmura.node.modes import info_of
from murmura.node.stored.run import model_store
from murmura.node.stored.run_file.file_places import ADAPTERS, MODEL, text_from_members
from murmura.node.stored.run_file.reading import options_of
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.protocols.run.files import LIST_BYTES_MAX, NamedFile, list_untrusted
from murmura.protocols.run.model import AdaptersSpec, ModelDirectory
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.chunk_sources import MemberSource
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.inputs.files.published_file import UNVERIFIED_SUFFIX
from murmura.swarm.inputs.files.published_model import PublishedModel
from murmura.swarm.inputs.files.sparse_model import SparseModel
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.model_files.folder import (
    PARTIAL_LIST,
    check_files,
    has_hash,
    is_gguf,
    is_model_file,
    is_weight_file,
)
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.checksums import keep_if_intact
from murmura.swarm.runtime.state.chunks import FetchError
from murmura.swarm.runtime.state.start import PARAMETERS_SUFFIX

log = logging.getLogger(__name__)

_AGAIN_S: Final = 2.0
_RESTORE_S: Final = 15.0
_PATIENCE_S: Final = 5.0
"""Members that have just started are still reading the files that they will serve."""
_ADVANCING_S: Final = 120.0
_DONORS_MAX: Final = 16
_WHAT_HELPS: Final = {
    "model": "pass a local copy with --model DIR",
    "adapter file": "start a member that has trained, or set model.adapters_file in the run file",
    "text": "pass a local copy with --data PATH",
}
_PUBLIC_TEXT: Final = "; members of a public run serve it only with --share-text"
_TOKEN: Final = " (this node sends a token only with --use-hub-token)"
_ONLY_STAGES: Final = (
    "members keep only the layers that they have hosted, so start one that has these, or pass a"
    " copy of the whole model with --model DIR on any member"
)

_Fetch: TypeAlias = Callable[[Sequence[PeerID]], Awaitable[object]]
"""Downloads something from these donors."""


class _NotNeededError(Exception):
    """No member serves the text, and the run has finished."""


class RunFiles:
    """The files of one run on this node.

    Args:
      run: the run, with its model's local path.
      told: called with a human-readable description of the current download.
    """

    def __init__(
        self, transfers: Transfers, run: RunSpec, end: RunEnd, *, told: Callable[[str], None]
    ) -> None:
        self.problem = ""
        """Why a file is still missing."""
        self.completion = ""
        """The progress of `fetch_all_weights`."""
        self.end = end
        self._transfers = transfers
        self.run = run
        self._tell = told
        self._folder = transfers.membership.folder
        self._text = text_from_members(run, options_of(transfers.config), self._folder)
        self._left_bytes = 0
        self._advanced_s = -math.inf
        self._fetched: set[Path] = set()
        self._prefetches: set[trio.CancelScope] = set()
        self._is_restoring = False
        """Training continues meanwhile, so nothing is reported as missing."""
        info = info_of(run.mode)
        self._weights_sha256 = info.weights_sha256(run)
        self._is_split = info.stages(run) > 1
        self._hub = hub_source(run.model, transfers.config, transfers.hub)
        self._sparse: SparseModel | PublishedModel | None = None
        needs_shards = run.data.is_streamed and transfers.config.train
        self.shards = ShardSupply(transfers, run, self.end) if needs_shards else None

    # --- fetching ---

    async def fetch(self, codec: ComputeThread) -> None:
        """Fetch all files that this node needs, waiting for members that have them."""
        self._sparse = None
        await self._fetch_missing(codec)
        self._fetched = await trio.to_thread.run_sync(self._downloads)

    async def restore(self, codec: ComputeThread) -> None:
        """Fetch deleted downloads again, for exports, members and the next start. Until cancelled."""
        while self._fetched:
            await trio.sleep(_RESTORE_S)
            if missing := self._fetched - await trio.to_thread.run_sync(self._downloads):
                self._is_restoring = True
                try:
                    await self._fetch_missing(codec)
                except (DataError, FetchError, OSError) as error:
                    log.info("deleted files are not restored yet: %s", error)
                else:  # what is still missing is no longer needed, such as a temporary file
                    self._fetched -= missing
                    self._fetched |= await trio.to_thread.run_sync(self._downloads)
                finally:
                    self._is_restoring = False

    def _downloads(self) -> set[Path]:
        model = (self._folder / MODEL).glob("*") if model_store.is_downloaded(self._folder) else ()
        kept = (path for path in model if path.suffix != UNVERIFIED_SUFFIX)
        return {
            path for path in (*kept, self._text, self._folder / ADAPTERS) if path and path.exists()
        }

    async def _fetch_missing(self, codec: ComputeThread) -> None:
        self._left_bytes = self._transfers.config.fetch_max_mb * 1_000_000
        fetcher = FileFetcher(self._transfers.caller, codec)
        model = self.run.model.directory
        data = self.run.data.shared_file
        ours = self._folder / MODEL
        if model and Path(model.folder) == ours:
            if not ours.is_dir():
                await self._fetch_model(fetcher, model)
            await self._repair_model(fetcher, model)
        if model and await trio.Path(model.folder, PARTIAL_LIST).exists():
            await self._obtain("model", partial(self._open_sparse, model, codec))
            if not self._is_split:
                await self._obtain("model", self._complete)
        if adapters := self.run.model.adapters:
            await self._fetch_adapters(fetcher, adapters)
        text = self._text
        if data and text and not await trio.to_thread.run_sync(keep_if_intact, text, data.sha256):
            with suppress(_NotNeededError):
                await self._get(fetcher, text, data.sha256, "text", bytes_max=data.bytes_max)
                log.info("fetched the run's text from members")
        self._told("has all files of the run")
        self._advanced_s = -math.inf
        self.problem = ""

    async def fetch_stage(self, cut: Cut) -> None:
        """Fetch a pipeline stage's weights, waiting until the Hub or members provide them."""

        async def fetch(donors: Sequence[PeerID]) -> None:
            assert self._sparse is not None  # `restore` may replace it between attempts
            for prefetch in self._prefetches:
                prefetch.cancel()
            await self._sparse.fetch_stage(cut, donors, partial(self._progress, "model"))

        if self._sparse is not None:
            try:
                await self._retry("model", fetch)
            finally:
                self.problem = ""
                self._advanced_s = -math.inf
            self._told("loading the weights of its stage")

    async def prefetch_stage(self, cut: Cut) -> None:
        """Fetch another member's stage in the background. It gives way to `fetch_stage`. Raises DataError."""
        while (sparse := self._sparse) is not None:
            scope = trio.CancelScope()
            self._prefetches.add(scope)
            try:
                with scope:
                    if isinstance(sparse, PublishedModel) or not await sparse.has_stage(cut):
                        room = await trio.to_thread.run_sync(self._room_for_more)
                        donors = (await self._transfers.shuffled_peers())[:_DONORS_MAX]
                        await sparse.fetch_stage(cut, donors, lambda *_: None, bytes_max=room)
                    return
            except (FetchError, OSError) as error:
                raise DataError(str(error)) from error
            finally:
                self._prefetches.remove(scope)
            await trio.sleep(_AGAIN_S)

    def _room_for_more(self) -> int:
        """Return what `fetch_max_mb` leaves for further weights, up to half of the free disk."""
        files = (path.stat() for path in Path(self.run.model.folder).iterdir())
        used = sum({file.st_ino: 512 * file.st_blocks for file in files}.values())
        allowed = self._transfers.config.fetch_max_mb * 1_000_000 - used
        return max(0, min(allowed, shutil.disk_usage(self._folder).free // 2))

    async def has_stage(self, cut: Cut) -> bool:
        """Tell whether this node or the Hub can supply a stage's weights."""
        try:
            return not isinstance(self._sparse, SparseModel) or await self._sparse.has_stage(cut)
        except (DataError, OSError):
            return False

    async def is_stage_served(self, cut: Cut) -> bool:
        """Tell whether this node, members or the Hub have its weights. Raises DataError, OSError."""
        if not isinstance(sparse := self._sparse, SparseModel):
            return True
        return await sparse.is_served(cut, await self._transfers.shuffled_peers())

    async def fetch_for_export(self, path: Path, *, merged: bool) -> list[str]:
        """Complete the base model if an export reads it, and return warnings. Raises DataError, OSError."""
        if not self.is_partial or path.suffix == PARAMETERS_SUFFIX:
            return []
        if self.run.model.lora:
            if merged or is_gguf(path):
                await self.fetch_all_weights()
        elif await trio.to_thread.run_sync(model_kind(self.run.model).has_untrained_tensors):
            try:
                await self.fetch_all_weights()
            except DataError as error:  # the export itself fails if the model needs them
                return [f"the export may omit the base model's unused tensors: {error}"]
        return []

    async def fetch_all_weights(self) -> None:
        """Complete a pipeline's base model. Raises DataError, OSError."""
        if self._sparse is not None:
            try:
                donors = await self._transfers.shuffled_peers()
                await self._sparse.complete(donors, self._note_completion)
            except FetchError as error:
                raise DataError(
                    f"no member serves the rest of the base model ({error}): {self._advice('model')}"
                ) from error
            finally:
                self.completion = ""

    def _note_completion(self, done: int, total: int) -> None:
        self.completion = (
            f"an export is downloading the rest of the base model: {done / 1e6:,.0f} of"
            f" {total / 1e6:,.0f} MB"
        )

    async def _complete(self, donors: Sequence[PeerID]) -> None:
        assert self._sparse is not None
        await self._sparse.complete(donors, partial(self._progress, "model"))

    @property
    def is_downloading(self) -> bool:
        """Whether training waits for a download that advances."""
        return not self._is_restoring and trio.current_time() < self._advanced_s + _ADVANCING_S

    @property
    def is_partial(self) -> bool:
        """Whether the model directory lacks the weights of other stages."""
        return self._sparse is not None and Path(self.run.model.folder, PARTIAL_LIST).exists()

    async def _open_sparse(
        self, model: ModelDirectory, codec: ComputeThread, donors: Sequence[PeerID]
    ) -> None:
        folder = Path(model.folder)
        if not (self._weights_sha256 or self._hub):
            raise DataError(f"{folder} has only part of the weights: {_WHAT_HELPS['model']}")
        files = await trio.to_thread.run_sync(check_files, folder, model.sha256, model.files)
        sparse = self._partial_model(folder, files, codec)
        await sparse.open(donors)
        self._sparse = sparse

    def _partial_model(
        self, folder: Path, files: Iterable[NamedFile], codec: ComputeThread
    ) -> SparseModel | PublishedModel:
        if self._hub is not None:
            return PublishedModel(
                folder,
                files,
                hub=self._hub,
                members=MemberSource(self._transfers.caller, codec),
                given=self._transfers.given,
                bytes_max=self._left_bytes,
            )
        return SparseModel(
            folder,
            files,
            self._weights_sha256,
            caller=self._transfers.caller,
            codec=codec,
            given=self._transfers.given,
            bytes_max=self._left_bytes,
        )

    async def _fetch_model(self, fetcher: FileFetcher, model: ModelDirectory) -> None:
        published = self._hub is not None
        sparse = published or (self._is_split and bool(self._weights_sha256))
        link = partial(
            model_store.link_stored,
            sparse=sparse,
            published=published,
            may_reuse=self._transfers.may_reuse,
        )
        if await trio.to_thread.run_sync(link, self._folder, model.sha256):
            return
        files = await self._fetch_list(fetcher, model)
        if await trio.Path(model.folder).is_dir():
            log.info("fetched the config and tokenizer of the run's model from the Hub")
            return
        if strange := [file.name for file in files if not is_model_file(file.name, model.files)]:
            await self._refuse(f"the run's model has a file {min(strange)}, which no model needs")
        listed = files
        if sparse:
            files = tuple(file for file in files if not is_weight_file(file.name))
        if (size := sum(file.byte_count for file in files)) > self._left_bytes:
            await self._refuse(
                f"the run's model has {size / 1e6:,.0f} MB, more than --fetch-max-mb {self._transfers.config.fetch_max_mb}"
            )
        coming = self._folder / model_store.DOWNLOAD
        for file in sorted(files, key=lambda file: file.byte_count):
            if not (coming / file.name).exists():
                await self._get(
                    fetcher, coming / file.name, file.sha256, "model", bytes_max=file.byte_count
                )
        if files != listed:
            await trio.to_thread.run_sync(model_store.write_partial_list, coming, listed)
        store = partial(model_store.store, published=published)
        await trio.to_thread.run_sync(store, self._folder, coming)
        log.info("fetched the run's model from members: bytes=%d", size)

    async def _fetch_adapters(self, fetcher: FileFetcher, adapters: AdaptersSpec) -> None:
        path = self._folder / ADAPTERS
        is_ours = Path(self.run.model.adapters_file) == path
        if is_ours and not await trio.to_thread.run_sync(has_hash, path, adapters.sha256):
            await trio.Path(path).unlink(missing_ok=True)
            await self._get(
                fetcher, path, adapters.sha256, "adapter file", bytes_max=adapters.bytes_max
            )

    async def _fetch_list(
        self, fetcher: FileFetcher, model: ModelDirectory
    ) -> tuple[NamedFile, ...]:
        """Return the model's file list. From the Hub, the small files arrive with it."""
        place = self._folder / model_store.FILE_LIST

        async def fetch(donors: Sequence[PeerID]) -> None:
            if not await self._small_files_from_hub(model):
                await fetcher.fetch(place, model.sha256, donors, bytes_max=LIST_BYTES_MAX)

        while True:
            await self._obtain("model", fetch)
            try:
                return list_untrusted(await trio.Path(place).read_bytes(), model.sha256)
            except RemoteProtocolError:  # truncated or foreign
                await trio.Path(place).unlink()

    async def _repair_model(self, fetcher: FileFetcher, model: ModelDirectory) -> None:
        """Fetch the deleted and damaged files of a download. A user's own model is never changed."""
        if not await trio.to_thread.run_sync(model_store.needs_repair, self._folder, model):
            return
        stored = await trio.to_thread.run_sync(model_store.stored_list, self._folder, model.sha256)
        files = stored or await self._fetch_list(fetcher, model)
        missing = await trio.to_thread.run_sync(model_store.remove_damage, self._folder, files)
        with suppress(OSError):  # `_get` reports it
            if missing and await self._small_files_from_hub(model):
                return
        for file in missing:
            path = self._folder / MODEL / file.name
            await self._get(fetcher, path, file.sha256, "model", bytes_max=file.byte_count)

    async def _small_files_from_hub(self, model: ModelDirectory) -> bool:
        if self._hub is None:
            return False
        return await store_small_files(self._hub, self._folder, model.sha256, self._left_bytes)

    async def _get(
        self, fetcher: FileFetcher, path: Path, sha256: str, what: str, *, bytes_max: int
    ) -> None:
        """Fetch one file from any member, retrying until it succeeds."""
        bytes_max = min(bytes_max, self._left_bytes)
        progress = partial(self._progress, what)
        await self._obtain(
            what, partial(fetcher.fetch, path, sha256, bytes_max=bytes_max, progress=progress)
        )
        self._left_bytes -= (await trio.Path(path).stat()).st_size

    def _progress(self, what: str, done: int, total: int) -> None:
        self.problem = ""  # it is being served now
        self._advanced_s = trio.current_time()
        doing = "downloading" if done < total else "verifying"
        self._told(f"{doing} the run's {what}: {done / 1e6:,.1f} of {total / 1e6:,.1f} MB")

    def _advice(self, what: str) -> str:
        if what == "model" and self._hub is not None and self._hub.problem:
            token = "" if self._transfers.config.may_use_hub_token else _TOKEN
            return f"{self._hub.problem}{token}; otherwise {_WHAT_HELPS[what]}"
        if what == "model" and self._sparse is not None and self._is_split:
            return _ONLY_STAGES
        is_public_text = what == "text" and self._transfers.membership.run_key is None
        return _WHAT_HELPS[what] + (_PUBLIC_TEXT if is_public_text else "")

    async def _attempt(self, fetch: _Fetch) -> None:
        donors = (await self._transfers.shuffled_peers())[:_DONORS_MAX]
        await self._transfers.room.write(partial(fetch, donors))

    async def _obtain(self, what: str, fetch: _Fetch) -> None:
        """After a failure `restore` starts over, because more may have been deleted."""
        await (self._attempt(fetch) if self._is_restoring else self._retry(what, fetch))

    async def _retry(self, what: str, fetch: _Fetch) -> None:
        began_s = trio.current_time()
        while True:
            self._told(f"downloading the run's {what}")
            try:
                await self._attempt(fetch)
            except DataError as error:
                self._say(str(error))
                await trio.sleep_forever()
            except FetchError as error:
                if what == "text" and self.problem and await self.end.is_reached():
                    raise _NotNeededError from error
                if trio.current_time() > began_s + _PATIENCE_S:
                    self._say(
                        f"the run's {what} is not on this machine, and no member serves it ({error}): {self._advice(what)}"
                    )
            except OSError as error:
                self._say(f"the run's {what} cannot be stored: {error.strerror or error}")
            else:
                return
            await trio.sleep(_AGAIN_S)

    async def _refuse(self, problem: str) -> None:
        if self._is_restoring:
            raise DataError(problem)
        self._say(problem)
        await trio.sleep_forever()

    def _told(self, activity: str) -> None:
        if not self._is_restoring:
            self._tell(activity)

    def _say(self, problem: str) -> None:
        if problem != self.problem:
            log.warning("not training yet: %s", problem)
        self.problem = problem

    # --- serving ---

    async def give(self) -> None:
        """Serve the run's files until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._hub is not None:
                nursery.start_soon(self._relay)
            await share_files(self._transfers, self.run, shards=self.shards is None)

    async def _relay(self) -> None:
        """Pass on weights from the Hub to members that cannot reach it, one new file at a time."""
        asking, asked = trio.open_memory_channel[str](0)

        def note(sha256: str) -> None:
            with suppress(trio.WouldBlock):  # the member asks again
                asking.send_nowait(sha256)

        self._transfers.given.on_unknown = note
        async for sha256 in asked:
            if isinstance(self._sparse, PublishedModel):
                try:
                    await self._sparse.relay(sha256)
                except (DataError, OSError) as error:
                    log.info("not served to members: %s", error)
