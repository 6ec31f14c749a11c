"""Trace the sequences of a corpus back to their files and lines."""

from __future__ import annotations

import bisect


class Origins:
    """Filled by a `StoreWriter`."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._sources: list[str] = []

    def add(self, start: int, source: str) -> None:
        """Record that the tokens from `start` on come from `source`."""
        self._starts.append(start)
        self._sources.append(source)

    def of(self, position: int) -> str:
        """Return the source of the token at this position, or "" if it is unknown."""
        index = bisect.bisect_right(self._starts, position)
        return self._sources[index - 1] if index else ""
