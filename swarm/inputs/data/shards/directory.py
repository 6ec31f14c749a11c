"""The shards in a directory on this machine."""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeAlias

from murmura.protocols.run.files import NamedFile
from murmura.protocols.run.shard_list import distinct
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.card import CARD
from murmura.swarm.inputs.data.places import files_of, taken_literally
from murmura.swarm.inputs.data.shards.selection import Choice, training_shards
from murmura.swarm.runtime.state.checksums import sha256_of

_THREADS_MAX: Final = 8

KnownHashes: TypeAlias = dict[Path, tuple[tuple[int, int, int], str]]
"""Each file's inode, size and change time when it was read, and its hash."""


def shard_paths(place: str, subset: str, choice: Choice | None = None) -> dict[str, Path]:
    """Return the training shards of a file, directory or glob by name. Raises DataError, OSError."""
    paths = {name or path.name: path for name, path in files_of(taken_literally(place))}
    sizes = {name: path.stat().st_size for name, path in paths.items()}
    return {name: paths[name] for name in training_shards(sizes, paths.get(CARD), subset, choice)}


def hashed(paths: Mapping[str, Path], known: KnownHashes | None = None) -> tuple[NamedFile, ...]:
    """Read all of the files, at about 1 s per GB and core. Raises DataError.

    Args:
      known: is updated, so that a later call reads only the files that have changed.
    """
    hashes = {} if known is None else known

    def named(name: str) -> NamedFile:
        path = paths[name]
        found = path.stat()
        stamp = found.st_ino, found.st_size, found.st_ctime_ns
        if path not in hashes or hashes[path][0] != stamp:
            hashes[path] = stamp, sha256_of(path)
        return NamedFile(name, found.st_size, hashes[path][1])

    try:
        with ThreadPoolExecutor(min(_THREADS_MAX, os.cpu_count() or 1)) as pool:
            return distinct(pool.map(named, paths))
    except OSError as error:
        raise DataError(f"cannot read {error.filename}: {error.strerror}") from error


def root_of(place: str) -> Path:
    """Return the directory to which the names of `shard_paths` are relative."""
    path = Path(place).expanduser()
    if os.path.exists(path):  # `Path.exists` raises for a path that may not be read
        return path if path.is_dir() else path.parent
    return Path(*itertools.takewhile(lambda part: not set(part) & set("*?["), path.parts))
