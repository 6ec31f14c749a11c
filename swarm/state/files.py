"""Files that are there whole or not at all, also after a power cut."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, cast

PARTIAL_SUFFIX: Final = ".partial"


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Write a file under a temporary name; it takes its own once all of it is on disk. Raises OSError.

    The file is not buffered: use `write_all`, a disk that fills up takes what fits.
    """
    temporary = path.with_name(path.name + PARTIAL_SUFFIX)
    try:
        with cast("BinaryIO", temporary.open("wb", buffering=0)) as file:
            yield file
            os.fsync(file.fileno())
        temporary.replace(path)
        _sync_folder(path.parent)
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)


def publish(temporary: Path, path: Path, *, mode: int | None = None) -> None:
    """Give a complete file its name, once all of it is on disk. Raises OSError."""
    with temporary.open("rb+") as file:
        if mode is not None:
            os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())
    temporary.replace(path)
    _sync_folder(path.parent)


def write_all(file: BinaryIO, data: bytes | memoryview) -> None:
    """Write all of it. Raises OSError."""
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]


def _sync_folder(folder: Path) -> None:
    """Have the new name on disk as well: without this a power cut may take it back."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
