"""Passes the hashes of large files from one command to the next, such as from `new` to `run`.

They expire, so that a later start still detects a damaged file. Nothing here raises.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.swarm.inputs.model_files.cache_folder import user_cache

_BYTES_MIN: Final = 1 << 29
_LIFE_S: Final = 3600.0
_SHA256: Final = re.compile(rb"[0-9a-f]{64}")


def recall(file: os.stat_result) -> str | None:
    """Return the SHA-256 of a file that this user has hashed, unless it has changed since."""
    if file.st_size >= _BYTES_MIN:
        with suppress(OSError, RuntimeError):
            entry = _entry(file)
            if _is_valid(entry) and _SHA256.fullmatch(sha256 := entry.read_bytes()):
                return sha256.decode()
    return None


def remember(file: os.stat_result, sha256: str) -> None:
    """`file` is the status from before it was read."""
    if file.st_size >= _BYTES_MIN:
        with suppress(OSError, RuntimeError):
            entry = _entry(file)
            entry.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            for other in entry.parent.glob("*.sha256"):
                if not _is_valid(other):
                    other.unlink()
            with entry.open("x") as opened:
                opened.write(sha256)


def _entry(file: os.stat_result) -> Path:
    """Raises RuntimeError if the user has no home directory."""
    identity = file.st_dev, file.st_ino, file.st_size, file.st_mtime_ns, file.st_ctime_ns
    return user_cache() / f"{'-'.join(map(str, identity))}.sha256"


def _is_valid(entry: Path) -> bool:
    found = entry.lstat()
    age_s = time.time() - found.st_mtime  # noqa: TID251 - the clock of file times
    return found.st_uid == os.geteuid() and abs(age_s) < _LIFE_S
