"""Where this process caches a model's frozen weights; see `swarm.inputs.huggingface.weight_cache`.

Learners, stages and audits build models from a run's spec alone. A spec must not name a place to
write, since it may come from someone else, so the node announces that place here.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

QUANTIZED: Final = "quantized"
"""The cache in a run's directory."""
RESERVE_BYTES: Final = 1 << 30
"""A cache leaves this free. Unless it is mapped, it also leaves as much as it takes itself."""


@dataclass(frozen=True, slots=True)
class CacheFolder:
    path: Path
    resident_layers_max: int | None = None
    """What this node can hold without streaming; None if there is no limit."""

    def maps(self, layers: int) -> bool:
        """Tell whether a part with this many layers stays in the files, even if it has 16 bits."""
        return self.resident_layers_max is not None and layers > self.resident_layers_max


_OPEN: Final[list[tuple[Path, CacheFolder | None]]] = []


@contextmanager
def caching(model_folder: str, cache: CacheFolder | None) -> Iterator[None]:
    """Make all threads use a cache when they load this model."""
    _OPEN.append(entry := (Path(model_folder), cache))
    try:
        yield
    finally:
        _OPEN.remove(entry)


@contextmanager
def mapping(model_folder: str, layers: int, resident_layers_max: int | None) -> Iterator[None]:
    """Like `caching` for a command without a node, if it must stream a model of this many layers.

    The files are deleted at the end, but their space is in use for as long as they are mapped.
    `/tmp` would often be in memory. Raises OSError.
    """
    if resident_layers_max is None or layers <= resident_layers_max:
        yield
        return
    user_cache().mkdir(mode=0o700, parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="layers-", dir=user_cache()) as folder,
        caching(model_folder, CacheFolder(Path(folder), resident_layers_max)),
    ):
        yield


def user_cache() -> Path:
    """Raises RuntimeError if the user has no home directory."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "murmura"


def cache_of(model_folder: Path) -> CacheFolder | None:
    return dict(_OPEN).get(model_folder)


def cached_bytes(cache: Path) -> int:
    """Return a cache's size; 0 if it cannot be read."""
    with suppress(OSError):
        return sum(path.stat().st_size for path in cache.iterdir())
    return 0


def clear_cache(cache: Path) -> int:
    """Delete a cache, even one in use, and return its size. Never raises."""
    freed = 0
    with suppress(OSError):
        for path in list(cache.glob("*.*[468].safetensors")):
            with suppress(OSError):
                size = path.stat().st_size
                path.unlink()
                freed += size
        cache.rmdir()
    return freed
