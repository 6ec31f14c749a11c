"""Where a file or directory may be after a rename. Callers recognize it by its hash."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from murmura.swarm.inputs.model_files.folder import ABOUT, CONFIG


def new_places(old: Path, near: Sequence[Path]) -> Iterator[Path]:
    """Yield existing paths, the likeliest first.

    Args:
      old: an absolute path.
      near: directories that may have been moved together with it.
    """
    endings = [old.parts[-length:] for length in range(1, len(old.parts))]
    places = [start.joinpath(*ending) for start in near for ending in endings]
    if intact := next(filter(os.path.isdir, old.parents), None):
        below_renamed = old.relative_to(intact).parts[1:]
        places += (entry.joinpath(*below_renamed) for entry in _entries(intact))
    places += (entry for start in near for entry in _entries(start))
    return filter(os.path.exists, dict.fromkeys(places))


def new_model_places(old: Path, near: Sequence[Path]) -> Iterator[Path]:
    """Like `new_places`, for a base model. The exports beside it would take long to hash."""
    for place in new_places(old, near):
        is_export = os.path.exists(place / ABOUT) and place.name != old.name
        if place != old and os.path.isfile(place / CONFIG) and not is_export:
            yield place


def _entries(folder: Path) -> list[Path]:
    with suppress(OSError):
        return sorted(folder.iterdir())
    return []
