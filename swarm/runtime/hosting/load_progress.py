"""How much of a model this process has loaded. Any thread may report or ask. Does not import torch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final


@dataclass(slots=True, eq=False)
class Load:
    """Counts parameters."""

    total: int
    done: int = 0


_LOADS: Final[list[Load]] = []


@contextmanager
def loading(total: int) -> Iterator[Load]:
    """Announce a load. The caller advances its `done`."""
    _LOADS.append(load := Load(total))
    try:
        yield load
    finally:
        _LOADS.remove(load)


def loaded_share() -> float | None:
    """Return the progress of the oldest unfinished load, from 0 to 1; None if there is none."""
    return next((load.done / max(1, load.total) for load in _LOADS[:1]), None)
