"""Makes room on a full disk by deleting cached shards and quantized weights, which are replaceable."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Final, TypeVar

import trio

from murmura.node.stored.run.siblings import node_folders
from murmura.swarm.inputs.data.shards import cache
from murmura.swarm.inputs.model_files.cache_folder import QUANTIZED, clear_cache
from murmura.swarm.runtime.state.files import is_disk_full
from murmura.swarm.runtime.waiting import GrowingPause

log = logging.getLogger(__name__)

_POLL_S: Final = 2.0
_RETRY_MAX_S: Final = 600.0
"""A failed attempt may write gigabytes. Some are needed, because free space does not show a quota."""
_GROWTH_BYTES: Final = 1 << 20
T = TypeVar("T")


class Room:
    """The disk of one run's directory.

    Args:
      runs: the directory of all of this node's runs, whose caches are deleted as well.
    """

    def __init__(self, folder: Path, runs: Path | None = None) -> None:
        self._folder = folder
        self._runs = runs
        self.problem = ""
        """What `wait_to_write` is waiting for."""
        self.in_use: Callable[[], Collection[str]] = tuple
        """Returns the hashes of the shards that training needs now."""

    async def write(self, attempt: Callable[[], Awaitable[T]], *, is_urgent: bool = False) -> T:
        """Make an attempt, and repeat it if the disk was full and caches could be deleted.

        Args:
          is_urgent: no later write makes up for it, so in the end the shards in use go too.
        """
        evictions = [self.evict, self._evict_all] if is_urgent else [self.evict]
        while True:
            try:
                return await attempt()
            except Exception as error:
                while is_disk_full(error) and evictions:
                    if await evictions.pop(0)():
                        break
                else:
                    raise

    async def wait_to_write(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Like `write`, but wait for as long as the disk is full."""
        pause = GrowingPause(first_s=_POLL_S, longest_s=_RETRY_MAX_S)
        try:
            while True:
                try:
                    return await self.write(attempt)
                except Exception as error:
                    if not is_disk_full(error):
                        raise
                    if not self.problem:
                        log.error("waiting for disk space: %s", error)
                    self.problem = f"waiting for disk space: {error}"
                await self._wait(pause)
        finally:
            self.problem = ""

    async def evict(self) -> bool:
        """Delete quantized weights and unused shards, and return whether there were any."""
        return await trio.to_thread.run_sync(self._delete, self.in_use())

    async def retry(self, attempt: Callable[[], Awaitable[bool]]) -> None:
        """Repeat an attempt that has just failed, until it returns True."""
        pause = GrowingPause(first_s=_POLL_S, longest_s=_RETRY_MAX_S)
        await self._wait(pause)
        while not await attempt():
            await self._wait(pause)

    async def _wait(self, pause: GrowingPause) -> None:
        """Wait for the pause, or until space is freed. The next pause is longer."""
        free = before = await trio.to_thread.run_sync(self._free_bytes)
        with trio.move_on_after(pause.seconds):
            while free < before + _GROWTH_BYTES:
                await trio.sleep(_POLL_S)
                free = await trio.to_thread.run_sync(self._free_bytes)
        pause.double()

    async def _evict_all(self) -> bool:
        return await trio.to_thread.run_sync(self._delete, ())

    def _delete(self, keep: Collection[str]) -> bool:
        runs = {self._folder, *(self._runs.glob("*/") if self._runs else ())}
        freed = 0
        for folder in (each for run in runs for each in node_folders(run)):
            freed += cache.evict(folder / cache.FOLDER, keep, beside=self._folder)
            freed += clear_cache(folder / QUANTIZED)
        if freed:
            log.warning("the disk is full, so cached files were deleted: bytes=%d", freed)
        return bool(freed)

    def _free_bytes(self) -> int:
        try:
            return shutil.disk_usage(self._folder).free
        except OSError:
            return 0
