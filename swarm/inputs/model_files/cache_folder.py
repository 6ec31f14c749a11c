"""Where this process caches a model's quantized weights; see `swarm.inputs.huggingface.weight_cache`.

Learners, stages and audits build models from a run's spec alone. A spec must not name a place to
write, since it may come from someone else, so the node announces that place here.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

QUANTIZED: Final = "quantized"
"""The cache in a run's directory."""
_OPEN: Final[list[tuple[Path, Path | None]]] = []


@contextmanager
def caching(model_folder: str, cache: Path | None) -> Iterator[None]:
    """Make all threads use a cache when they load this model."""
    _OPEN.append(entry := (Path(model_folder), cache))
    try:
        yield
    finally:
        _OPEN.remove(entry)


def cache_of(model_folder: Path) -> Path | None:
    return dict(_OPEN).get(model_folder)


def clear_cache(cache: Path) -> int:
    """Delete a cache, even one in use, and return its size. Never raises."""
    freed = 0
    with suppress(OSError):
        for path in list(cache.glob("*.[48].safetensors")):
            with suppress(OSError):
                size = path.stat().st_size
                path.unlink()
                freed += size
        cache.rmdir()
    return freed
