"""A directory of shards and their texts, within a size limit."""

from __future__ import annotations

import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Final

from murmura.swarm.data.errors import DataError
from murmura.swarm.state.files import PARTIAL_SUFFIX

FOLDER: Final = "shards"
"""In a run's directory."""
SHARD: Final = ".shard"
"""Suffix of a verified download, which is kept for other members."""
TEXT: Final = ".text"
_DISK_RESERVE_BYTES: Final = 16 << 20


class CacheFullError(DataError):
    """The files that must stay leave too little room."""


class Cache:
    """Files are named by their shard's hash and a suffix. One thread changes it at a time.

    Methods raise OSError.
    """

    def __init__(self, folder: Path, bytes_max: int) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.folder = folder
        self._bytes_max = bytes_max
        for unfinished in folder.glob(f"*{TEXT}{PARTIAL_SUFFIX}"):
            unfinished.unlink(missing_ok=True)
        found = sorted((path.stat().st_mtime, path) for path in folder.iterdir())
        self._sizes = {path: path.stat().st_size for _, path in found}
        """The oldest first."""
        self.byte_count = sum(self._sizes.values())

    def __contains__(self, path: Path) -> bool:
        return path in self._sizes

    def path(self, sha256: str, suffix: str) -> Path:
        return self.folder / f"{sha256}{suffix}"

    def record(self, *paths: Path) -> None:
        """Account for files that were written or deleted."""
        for path in paths:
            self.byte_count -= self._sizes.pop(path, 0)
            if path.exists():
                self._sizes[path] = path.stat().st_size
                self.byte_count += self._sizes[path]

    def make_room(self, byte_count: int, keep: Collection[Path], *, written: int = 0) -> None:
        """Delete old files until a further one fits the limit and the disk. Raises CacheFullError.

        Args:
          written: the part of the new file that is on the disk already.
        """
        free = shutil.disk_usage(self.folder).free - _DISK_RESERVE_BYTES + written
        limit = min(self._bytes_max, self.byte_count + free)
        if self.byte_count + byte_count <= limit:
            return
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
            path.unlink(missing_ok=True)
            self.record(path)
            if self.byte_count + byte_count <= limit:
                return
