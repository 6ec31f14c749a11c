"""Simulated disks that fill up."""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from unittest import mock

_real_usage: Final = shutil.disk_usage


class Disks:
    """A write to a full disk fails when it is flushed, as with delayed allocation.

    No power cut is simulated, so nothing needs to reach the real disk.
    """

    def __init__(self) -> None:
        self.full: set[Path] = set()
        """The directories in which no file can be stored."""

    def is_full(self, path: Path) -> bool:
        return any(path.is_relative_to(folder) for folder in tuple(self.full))

    @contextmanager
    def installed(self) -> Iterator[None]:
        with mock.patch("os.fsync", self._flush), mock.patch("shutil.disk_usage", self._usage):
            yield

    def _flush(self, descriptor: int) -> None:
        written = os.fstat(descriptor)
        files = (path for folder in tuple(self.full) for path in folder.rglob("*"))
        if any(_is_at(written, path) for path in files):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _usage(self, path: str | Path) -> Any:
        usage = _real_usage(path)
        return usage._replace(free=0) if self.is_full(Path(path)) else usage


def _is_at(file: os.stat_result, path: Path) -> bool:
    try:
        return stat.S_ISREG(file.st_mode) and os.path.samestat(file, path.stat())
    except FileNotFoundError:  # another thread has deleted it
        return False
