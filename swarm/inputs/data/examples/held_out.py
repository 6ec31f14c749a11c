"""Tell which rows of a file belong to a validation or test split."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Final

from murmura.swarm.inputs.data.examples.example import Passage
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.row import Row, text_of
from murmura.swarm.inputs.data.examples.splits import Split, split_mentioned, split_named, splits_of
from murmura.swarm.inputs.data.parser_process import Parser

_HELD_OUT: Final = ("validation", "test")


class HeldOutRows:
    """The splits within one file.

    Args:
      field: the JSON key that the dataset's card names.
      read: reads the file again, if the name of a section is ambiguous.
    """

    def __init__(
        self,
        name: str,
        field: str,
        read: Callable[[Parser], Iterable[Row | Passage]],
        reader: Reader,
    ) -> None:
        self._field = field
        self._read = read
        self._compares_sections = reader >= Reader.SHAPES
        # The rows of `test.csv` may all say so, although the user chose to train on it.
        self._has_column = reader > Reader.FIRST and split_mentioned(name) not in _HELD_OUT

    def has_section(self, section: str) -> bool:
        """Sheets and JSON keys are judged like the names of files."""
        if section in ("", self._field) or split_mentioned(section) not in _HELD_OUT:
            return False
        if split_named(section):
            return True
        return self._compares_sections and f"{section}.json" in self._splits

    def marking_column(self, row: Row) -> str:
        """Return the column that marks this row as held out, if one does."""
        column = next((name for name in row.cells if name.strip().lower() == "split"), "")
        if not (column and self._has_column):
            return ""
        return column if split_named(text_of(row.cells[column])[:64]) in _HELD_OUT else ""

    @functools.cached_property
    def _splits(self) -> dict[str, Split]:
        with Parser() as parser:
            sections = {row.section for row in self._read(parser) if isinstance(row, Row)}
        return splits_of([f"{section}.json" for section in sorted(sections)])
