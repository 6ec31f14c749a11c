"""Runs the feed of a sharded corpus on this node, and exchanges shards with the run's members."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from murmura.node.assembly.node import Node
from murmura.node.assembly.run_end import RunEnd
from murmura.node.run.file_places import who_gets
from murmura.protocols.run import RunSpec, ShardsSpec
from murmura.protocols.run.files import NamedFile
from murmura.protocols.run.shard_list import SHARD_LIST_BYTES_MAX
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.shards.feed import Feed, in_thread
from murmura.swarm.data.shards.opening import (
    SHARD_LIST,
    Opening,
    rebuilt_list,
    save_list,
    sources_of,
    stored_list,
)
from murmura.swarm.files.fetching import FileFetcher
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.mode import Progress
from murmura.swarm.state.chunks import FetchError

log = logging.getLogger(__name__)

_DONORS_MAX: Final = 16
_POLL_S: Final = 3.0
_ADVICE: Final = (
    "pass a copy with `murmura run --data PATH`; members of a public run serve shards only with"
    " `murmura run --share-text`"
)


class ShardSupply:
    """The shards of one run on this node.

    Args:
      run: with its model's local path.
    """

    def __init__(self, node: Node, run: RunSpec, end: RunEnd) -> None:
        assert isinstance(run.data, ShardsSpec)
        self.feed = Feed()
        self._node, self._run, self._data, self._end = node, run, run.data, end
        self._folder = node.membership.folder
        self._sources = sources_of(
            *(run.data, node.data_place),
            uses_token=bool(node.config.run),
            download_bytes_max=node.config.fetch_max_mb * 10**6,
        )
        self._opening: Opening | None = None
        """It outlasts a restart of the training service, as the mode's model does."""
        self._mismatch: DataError | None = None
        """Hashing a whole copy is not repeated."""

    async def run(self) -> None:
        """Work until cancelled. The model's files must be here."""
        async with (
            ComputeThread("shards", nice=self._node.config.nice) as hashing,
            trio.open_nursery() as nursery,
        ):
            fetcher = FileFetcher(self._node.caller, hashing)
            nursery.start_soon(self._give_up_at_end, nursery.cancel_scope)
            if self._opening is None:
                shards = await self.feed.retrying("list", partial(self._shard_list, fetcher))
                self._opening = await self.feed.retrying("list", partial(self._open, shards))
            await self.feed.run(self._opening, partial(self._shard_from_members, fetcher))

    def annotate(self, progress: Progress) -> Progress:
        feed = self.feed
        return replace(
            progress,
            problems=(*feed.problems, *progress.problems),
            warnings=(*feed.warnings, *progress.warnings),
            waiting_for="the next shards" if feed.is_stalled else progress.waiting_for,
        )

    async def _give_up_at_end(self, scope: trio.CancelScope) -> None:
        """The final model can be fetched without a corpus that is unavailable."""
        while not self.feed.is_open:
            if self.feed.problems and await self._end.is_reached() and not self.feed.is_open:
                self.feed.give_up()
                scope.cancel()
            await trio.sleep(_POLL_S)

    async def _shard_list(self, fetcher: FileFetcher) -> tuple[NamedFile, ...]:
        data, hub = self._data, self._sources.hub
        if shards := await in_thread(stored_list, data, self._folder):
            return shards
        with suppress(DataError):
            path = self._folder / SHARD_LIST
            await self._from_members(fetcher, path, data.sha256, SHARD_LIST_BYTES_MAX)
            return await in_thread(stored_list, data, self._folder)
        if hub is None and not self._node.data_place:
            raise DataError(f"no member serves the run's shard list: {_ADVICE}")
        if self._mismatch is not None:
            raise self._mismatch
        try:
            return await in_thread(rebuilt_list, data, self._node.data_place, hub)
        except DataError as error:
            self._mismatch = None if hub else error
            raise

    async def _open(self, shards: tuple[NamedFile, ...]) -> Opening:
        """The list is served first, because members that start at the same time wait for it."""
        node, path = self._node, self._folder / SHARD_LIST
        private = node.membership.run_key is not None
        shares = private or node.config.share_text
        try:
            await in_thread(save_list, shards, path)
            if shares or self._data.hub:
                await node.given.offer(path, self._data.sha256)
        except OSError as error:
            raise DataError(f"the run's shard list cannot be stored: {error.strerror}") from error
        arguments = self._run, shards, self._sources, self._folder
        cache_bytes = node.config.shard_cache_mb * 10**6
        opening = await in_thread(partial(Opening, *arguments, cache_bytes=cache_bytes))
        if shares:
            log.info("text: %s", who_gets(private=private))
            node.given.copies_of = opening.text.store.copies_of
        return opening

    async def _shard_from_members(self, fetcher: FileFetcher, shard: NamedFile, path: Path) -> None:
        await self._from_members(fetcher, path, shard.sha256, shard.byte_count)

    async def _from_members(
        self, fetcher: FileFetcher, path: Path, sha256: str, bytes_max: int
    ) -> None:
        """Raises DataError."""
        peers = list(await self._node.host.peers())
        donors = self._node.rng.sample(peers, min(len(peers), _DONORS_MAX))
        try:
            await fetcher.fetch(path, sha256, donors, bytes_max=bytes_max)
        except FetchError as error:
            log.info("not fetched from members: %s", error)
            raise DataError(f"no member serves it: {_ADVICE}") from error
        except OSError as error:
            raise DataError(f"it cannot be stored: {error.strerror or error}") from error
