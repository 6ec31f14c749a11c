"""An account of what was used, changed and left out of a dataset, in bounded memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from murmura.protocols.learning.notes import Note, Topic
from murmura.protocols.shown import counted, shown

_REASONS_MAX: Final = 20
_SOURCES_MAX: Final = 3
_OMISSIONS_MAX: Final = 3
_COLUMNS_MAX: Final = 256
_TEXT_MAX: Final = 600


def listed(names: Sequence[str], limit: int = 12) -> str:
    """Join the first names for a message, and count the rest."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return shown(", ".join(name[:60] for name in names[:limit])) + more


class LineUse(Enum):
    """What a line of delimited text is, in the words of the report."""

    ROW = "starting a row"
    CONTINUATION = "continuing a quoted cell"
    HEADER = "with column names"
    TITLE = "above the table"
    BLANK = "blank"


@dataclass(slots=True)
class _Sources:
    count: int = 0
    first: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        more = self.count - len(self.first)
        return "; ".join(self.first) + (f" and {more:,} more" if more else "")


class _Tally:
    """A count and the first sources for each reason."""

    def __init__(self) -> None:
        self.total = 0
        self.reasons: dict[str, _Sources] = {}

    def add(self, reason: str, source: str) -> None:
        reason = reason[:_TEXT_MAX]
        if reason not in self.reasons and len(self.reasons) >= _REASONS_MAX:
            reason = "other reasons"
        sources = self.reasons.setdefault(reason, _Sources())
        self.total += 1
        sources.count += 1
        if len(sources.first) < _SOURCES_MAX:
            sources.first.append(source[-_TEXT_MAX:])


class DatasetReport:
    """Filled while a dataset is read and tokenized. Each passage of a document counts as a row."""

    def __init__(self) -> None:
        self.line_uses: Counter[LineUse] = Counter()
        self._rows = 0
        self._skipped = _Tally()
        self._changed = _Tally()
        self._files = _Tally()
        self._skipped_files = _Tally()
        self._bytes_read = 0
        self._bytes_lost = 0
        self._columns: dict[str, str] = {}
        self._advice: list[str] = []

    def count_row(self) -> None:
        """Count a row, as used unless `skip` follows."""
        self._rows += 1

    def skip(self, reason: str, source: str) -> None:
        """Record that a counted row is left out."""
        self._skipped.add(reason, source)

    def note(self, what: str, source: str) -> None:
        """Record that a row is used but changed."""
        self._changed.add(what, source)

    def use_file(self, name: str, purpose: str, size: int) -> None:
        """Record that `size` bytes were read for a purpose, such as `training`."""
        self._files.add(purpose, name)
        self._bytes_read += size

    def skip_file(self, name: str, reason: str, lost_bytes: int = 0) -> None:
        """Record a file that is left out. `lost_bytes` is its size, if it may hold training data."""
        self._skipped_files.add(reason, name)
        self._bytes_lost += lost_bytes

    def advise(self, line: str) -> None:
        """Add a line about the dataset as a whole."""
        self._advice.append(line)

    def use_columns(self, columns: Iterable[str], uses: Mapping[str, str]) -> None:
        """Record a row's columns, and what the used ones became."""
        for column in (*uses, *columns):
            name = column[:_TEXT_MAX]
            if name in self._columns or len(self._columns) < _COLUMNS_MAX:
                self._columns[name] = self._columns.get(name) or uses.get(column, "")

    @property
    def has_columns(self) -> bool:
        return bool(self._columns)

    @property
    def omits_most(self) -> bool:
        return 2 * self._skipped.total > self._rows or self._bytes_lost > self._bytes_read

    @property
    def first_omissions(self) -> str:
        return "; ".join(self.omissions()[:_OMISSIONS_MAX])

    def columns_used_as(self, use: str) -> list[str]:
        """Return the columns that became a part of the examples, such as `prompt` or `answer`."""
        return [name for name, each in self._columns.items() if each == use]

    def omissions(self) -> list[str]:
        """Describe the rows and files that were left out."""
        lines = [
            f"{rows.count:,} of {counted(self._rows, 'row')} left out: {reason} in {rows}"
            for reason, rows in self._skipped.reasons.items()
        ]
        for reason, files in self._skipped_files.reasons.items():
            detail = f"{files} {reason}" if files.count == 1 else f"{files} (each {reason})"
            lines.append(f"{counted(files.count, 'file')} left out: {detail}")
        return [shown(line) for line in lines]

    def lines(self) -> list[Note]:
        """Return the whole report, escaped for a terminal."""
        return [Note(note.topic, note.level, shown(note)) for note in self._notes()]

    def _notes(self) -> Iterator[Note]:
        for purpose, files in self._files.reasons.items():
            yield Topic.ROWS.detail(f"Read for {purpose}: {files}")
        if lines := +self.line_uses:
            parts = ", ".join(f"{lines[use]:,} {use.value}" for use in LineUse if use in lines)
            note = Topic.ROWS.summary if LineUse.TITLE in lines else Topic.ROWS.detail
            yield note(f"{counted(lines.total(), 'line')} in tables: {parts}")
        yield from map(Topic.ROWS.summary, self._advice)
        if uses := [f"{name} -> {use}" for name, use in self._columns.items() if use]:
            yield Topic.COLUMNS.summary(f"Columns: {listed(uses)}")
        if unused := self.columns_used_as(""):
            yield Topic.OMISSIONS.summary(
                f"Unused columns: {listed(unused)}. To choose columns:"
                " `murmura new PATH --prompt-column NAME --answer-column NAME`"
            )
        used = self._rows - self._skipped.total
        if self.has_columns or self.omissions():
            yield Topic.ROWS.summary(f"{used:,} of {counted(self._rows, 'row')} used")
        else:  # a document's pieces are no rows to its author
            yield Topic.ROWS.summary("All of the text is used")
        for what, rows in self._changed.reasons.items():
            yield Topic.OMISSIONS.summary(f"{counted(rows.count, 'row')} changed: {what} in {rows}")
        yield from map(Topic.OMISSIONS.summary, self.omissions())
        if self.omits_most:
            yield Topic.OMISSIONS.warning("most of the data is left out")
