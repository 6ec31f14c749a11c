"""A directory of shards and their texts, within a size limit. Its files may vanish at any time."""

from __future__ import annotations

import re
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.state import checksums
from murmura.swarm.runtime.state.files import PARTIAL_SUFFIX

FOLDER: Final = "shards"
"""In a run's directory."""
SAMPLE_FOLDER: Final = "sampled-shards"
"""The last downloads of `murmura new`, beside the directory of the shard list that it wrote."""
SHARD: Final = ".shard"
"""Suffix of a verified download, which is kept for other members."""
TEXT: Final = ".text"
_DISK_RESERVE_BYTES: Final = 16 << 20
_NAME: Final = re.compile(r"([0-9a-f]{64})\.[a-z.]+")


class CacheFullError(DataError):
    """The files that must stay leave too little room."""


class Cache:
    """Files are named by their shard's hash and a suffix. One thread changes it at a time.

    Methods raise OSError.

    Args:
      reserved_bytes: disk space for checkpoints. Only files that training needs now may take it.
    """

    def __init__(self, folder: Path, bytes_max: int, reserved_bytes: int = 0) -> None:
        self.folder = folder
        self._bytes_max = bytes_max
        self._reserved_bytes = reserved_bytes
        self._sizes: dict[Path, int] = {}
        """The oldest first."""
        self.byte_count = 0
        self.refresh()
        for unfinished in folder.glob(f"*{TEXT}{PARTIAL_SUFFIX}"):
            unfinished.unlink(missing_ok=True)
        files = (path for path in folder.iterdir() if path.suffix != checksums.SUFFIX)
        self.record(*sorted(files, key=lambda path: path.stat().st_mtime))

    def __contains__(self, path: Path) -> bool:
        return path in self._sizes

    def path(self, sha256: str, suffix: str) -> Path:
        return self.folder / f"{sha256}{suffix}"

    def record(self, *paths: Path) -> None:
        """Account for files that were written or deleted."""
        for path in paths:
            self.byte_count -= self._sizes.pop(path, 0)
            with suppress(FileNotFoundError):
                self._sizes[path] = path.stat().st_size
                self.byte_count += self._sizes[path]

    def refresh(self) -> None:
        """Account for what others have deleted, which may be the directory itself."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.record(*self._sizes.keys() - set(self.folder.iterdir()))

    def make_room(
        self, byte_count: int, keep: Collection[Path], *, written: int = 0, is_early: bool = False
    ) -> None:
        """Delete old files until a further one fits the limit and the disk. Raises CacheFullError.

        Args:
          written: the part of the new file that is on the disk already.
          is_early: the file is not needed yet.
        """
        free = shutil.disk_usage(self.folder).free - _DISK_RESERVE_BYTES + written
        target = min(self._bytes_max, self.byte_count + free - self._reserved_bytes)
        if self.byte_count + byte_count <= target:
            return
        limit = target if is_early else min(self._bytes_max, self.byte_count + free)
        if (needed := byte_count + sum(self._sizes.get(path, 0) for path in keep)) > limit:
            cause = (
                f"`murmura run --shard-cache-mb {self._bytes_max // 10**6}` allows: raise that limit"
                if limit == self._bytes_max
                else f"the disk of {self.folder} has free"
            )
            raise CacheFullError(
                f"the shards that are mixed need at least {needed / 1e6:,.1f} MB, more than {cause}"
            )
        for path in [path for path in self._sizes if path not in keep]:
            checksums.discard(path)
            self.record(path)
            if self.byte_count + byte_count <= target:
                return


def evict(folder: Path, keep: Collection[str], *, beside: Path) -> int:
    """Delete a cache's files, and return their size. Never raises.

    Args:
      keep: the hashes of the shards that stay.
      beside: only files on the disk of this path are deleted.
    """
    freed = 0
    with suppress(OSError):
        for path in list(folder.iterdir()):
            with suppress(OSError):
                name = _NAME.fullmatch(path.name)
                found = path.stat()
                if name and name[1] not in keep and found.st_dev == beside.stat().st_dev:
                    checksums.discard(path)
                    freed += found.st_size
    return freed
