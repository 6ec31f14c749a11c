"""Short names for a run's model and data. They never include the directories above them."""

from __future__ import annotations

import functools
import os
import re
from pathlib import Path
from typing import Final

from murmura.protocols.run import RunSpec

_HUB_CACHE: Final = re.compile(r"/(?:models|datasets)--([^/]+)/")
_STORED: Final = "stored with the run"


def model_name(run: RunSpec, state_dir: Path) -> str:
    if origin := run.model.published:
        return origin.name
    if run.model.directory:
        return _place_name(run.model.folder, state_dir)
    return "built-in byte transformer" if run.model.transformer else "defined in code"


def data_name(run: RunSpec, place: str, state_dir: Path) -> str | None:
    """`place` is where the operator has put the data, or empty."""
    if run.data.hub:
        return run.data.hub
    if place := place or run.data.pattern:
        return _place_name(place, state_dir)
    return _STORED if run.data.is_shareable else None


@functools.lru_cache(maxsize=8)  # a status must not wait for the disk
def _place_name(place: str, state_dir: Path) -> str:
    path = Path(place)
    if path.is_relative_to(state_dir):  # a download, or a link to the operator's files
        path = Path(os.path.realpath(path))
    if cached := _HUB_CACHE.search(str(path)):
        return cached[1].replace("--", "/")
    return _STORED if not place or path.is_relative_to(state_dir.resolve()) else path.name
