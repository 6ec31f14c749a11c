"""Atomic file writes that survive a power failure."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, cast

from murmura.swarm.runtime.system.calls import flush

PARTIAL_SUFFIX: Final = ".partial"


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Write to a temporary file, then sync and rename it to `path`. Raises OSError.

    The file is unbuffered, so use `write_all`: a nearly full disk causes short writes.
    """
    temporary = path.with_name(f".murmura-{path.name}{PARTIAL_SUFFIX}")  # not a user's file
    try:
        with cast("BinaryIO", temporary.open("wb", buffering=0)) as file:
            yield file
            flush(file.fileno())
        temporary.replace(path)
        sync_path(path.parent)
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)


def publish(temporary: Path, path: Path, *, mode: int | None = None) -> None:
    """Sync a complete file and rename it to `path`. Raises OSError."""
    with temporary.open("rb+") as file:
        if mode is not None:
            os.fchmod(file.fileno(), mode)
        flush(file.fileno())
    temporary.replace(path)
    sync_path(path.parent)


def write_all(file: BinaryIO, data: bytes | memoryview) -> None:
    """Write all of `data`, retrying short writes. Raises OSError."""
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]


def sync_path(path: Path) -> None:
    """Flush a file, or the names in a directory, so that a power cut cannot undo them."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        flush(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some file systems cannot sync a directory
            raise
    finally:
        os.close(descriptor)


def is_disk_full(error: BaseException) -> bool:
    """Tell whether an error, or what caused it, is a lack of space or quota."""
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return True
    return error.__cause__ is not None and is_disk_full(error.__cause__)
