"""Finds damage in files that a node can build or download again. Functions block, and raise OSError."""

from __future__ import annotations

import hashlib
import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.swarm.runtime.state.files import replacing, write_all

log = logging.getLogger(__name__)

SUFFIX: Final = ".sha256"


def sha256_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def write_checksum(path: Path) -> None:
    """Store the hash of a file that the run does not pin. On a full disk, it is left without one."""
    checksum = _checksum_file(path)
    with suppress(OSError):
        checksum.unlink(missing_ok=True)
        with replacing(checksum) as file:
            write_all(file, sha256_of(path).encode())


def keep_if_intact(path: Path, sha256: str = "") -> bool:
    """Delete a file if it is damaged, and return whether it still exists.

    Args:
      sha256: by default that of `write_checksum`. A file of an earlier release gets one now.
    """
    try:
        expected = sha256 or _checksum_file(path).read_text("ascii", "replace")
        if sha256_of(path) != expected:
            discard_damaged(path)
    except FileNotFoundError:
        if not sha256 and path.exists():
            write_checksum(path)
    return path.exists()


def discard_damaged(path: Path) -> None:
    log.warning("replacing a damaged file: path=%s", path)
    discard(path)


def discard(path: Path) -> None:
    """Delete a file and its checksum, as far as they exist."""
    path.unlink(missing_ok=True)
    _checksum_file(path).unlink(missing_ok=True)


def _checksum_file(path: Path) -> Path:
    return path.with_name(f".{path.name}{SUFFIX}")
