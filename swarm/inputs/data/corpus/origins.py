"""Trace the sequences of a corpus back to their files and lines."""

from __future__ import annotations

import bisect
from collections.abc import Callable

from murmura.swarm.inputs.data.examples.example import Line


class Origins:
    """The source of each token range of a corpus, as recorded by a `StoreWriter`."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._sources: list[str] = []
        self._first_lines: dict[int, Line] = {}

    def add(self, start: int, source: str, *, first_line: Line | None = None) -> None:
        """Record that the tokens from `start` on come from `source`."""
        if first_line:
            self._first_lines[len(self._starts)] = first_line
        self._starts.append(start)
        self._sources.append(source)

    def of(self, position: int) -> str:
        """Return the source of the token at this position, or "" if it is unknown."""
        index = bisect.bisect_right(self._starts, position)
        return self._sources[index - 1] if index else ""

    def line_of(self, position: int, text_of: Callable[[slice], str]) -> str:
        """Like `of`, but within running text, name the token's own line."""
        index = bisect.bisect_right(self._starts, position) - 1
        if (first := self._first_lines.get(index)) is None:
            return self.of(position)
        breaks = text_of(slice(self._starts[index], position)).count("\n")
        return str(Line(first.file, first.number + breaks))
