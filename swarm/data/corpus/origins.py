"""Trace the sequences of a corpus back to their files and lines."""

from __future__ import annotations

import bisect
from collections.abc import Callable


class Origins:
    """Filled by a `StoreWriter`."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._sources: list[str] = []
        self._running_texts: set[int] = set()

    def add(self, start: int, source: str, *, spans_lines: bool = False) -> None:
        """Record that the tokens from `start` on come from `source`."""
        if spans_lines:
            self._running_texts.add(len(self._starts))
        self._starts.append(start)
        self._sources.append(source)

    def of(self, position: int) -> str:
        """Return the source of the token at this position, or "" if it is unknown."""
        index = bisect.bisect_right(self._starts, position)
        return self._sources[index - 1] if index else ""

    def line_of(self, position: int, text_of: Callable[[slice], str]) -> str:
        """Like `of`, but within running text, name the token's own line."""
        index = bisect.bisect_right(self._starts, position) - 1
        if index not in self._running_texts:
            return self.of(position)
        label, _, first = self._sources[index].rpartition(" ")
        breaks = text_of(slice(self._starts[index], position)).count("\n")
        return f"{label} {int(first) + breaks}"
