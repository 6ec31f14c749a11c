"""Stream the examples of a file, directory or glob, accounting for every file and row."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from murmura.protocols.run.data import ColumnsSpec, ExamplesSpec, LocalFiles
from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.errors import DATA_SETTING, ColumnsError, DataError, UnreadableError
from murmura.swarm.inputs.data.examples.card import CARD
from murmura.swarm.inputs.data.examples.conversion import Conversion
from murmura.swarm.inputs.data.examples.dialects import standardized
from murmura.swarm.inputs.data.examples.example import Line, Passage, Record
from murmura.swarm.inputs.data.examples.files import read_file
from murmura.swarm.inputs.data.examples.held_out import HeldOutRows
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.examples.numbering import with_chosen_texts
from murmura.swarm.inputs.data.examples.prepared import line_of, parse_line
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.report import DatasetReport, LineUse, listed
from murmura.swarm.inputs.data.examples.row import Row, RowError
from murmura.swarm.inputs.data.examples.selection import EVERYTHING, Selection, is_run_file, select
from murmura.swarm.inputs.data.examples.splits import (
    Split,
    suffix_of,
)
from murmura.swarm.inputs.data.parser_process import Parser
from murmura.swarm.inputs.data.places import files_of, ordered, taken_literally
from murmura.swarm.inputs.data.tables import ROWS_WITHOUT

_ALL: Final = "use everything with `murmura new PATH --split all`"
_PURPOSES: Final = {
    "train": "training",
    "validation": "validation",
    "test": "validation (the test split, as there is no validation split)",
}


class DataFiles(NamedTuple):
    paths: dict[str, Path]
    splits: dict[str, Split | None]
    """Has only the files that are read."""
    field: str
    """See `Declared.field`."""


def read_records(
    place: str,
    spec: ExamplesSpec | LocalFiles,
    report: DatasetReport,
    reader: Reader = Reader.SHAPES,
) -> Iterator[Record]:
    """Yield the records in an order that is the same on every machine. Raises DataError."""
    paths, splits, field = find_files(place, spec, report, reader)
    has_training = False
    with Parser() as parser:
        reading = _Reading(parser, spec, report, field, reader)
        for name, split in splits.items():
            required = split is not None or len(splits) == 1
            for record in reading.records(name, paths[name], split or "train", required=required):
                has_training |= not record.validation
                yield record
    if not has_training:
        causes = (
            ". ".join(report.omissions()) or f"all rows are in validation or test splits; {_ALL}"
        )
        raise DataError(f"no training examples were found at {shown(place)}: {causes}")


def find_files(
    place: str,
    spec: ExamplesSpec | LocalFiles,
    report: DatasetReport,
    reader: Reader = Reader.SHAPES,
) -> DataFiles:
    """Choose the files to read, and report the others. Raises DataError."""
    if not place.strip():
        raise DataError("empty pattern: pass a file, directory or glob")
    paths = dict(ordered(files_of(taken_literally(place))))
    if not paths:
        raise DataError(
            f"no text was found at {shown(place)}; check the path, or {DATA_SETTING} for an existing run"
        )
    earlier = reader is Reader.FIRST
    if len(paths) > 1 and not earlier:
        for name in [name for name, path in paths.items() if is_run_file(path)]:
            report.skip_file(name, "is a run file")
            del paths[name]
    card = paths.get(CARD) if len(paths) > 1 else None
    selection = select(list(paths), card, spec.subset, spec.train_split, earlier=earlier)
    return DataFiles(paths, _files_to_read(place, paths, selection, report), selection.field)


def _files_to_read(
    place: str, paths: dict[str, Path], selection: Selection, report: DatasetReport
) -> dict[str, Split | None]:
    for name in selection.metadata:
        report.skip_file(name, "is metadata")
    for name in selection.unassigned:
        report.skip_file(name, "is outside the splits in use", paths[name].stat().st_size)
    if selection.merged:
        report.advise(
            f"The splits {listed(selection.merged)} are merged; `murmura new PATH --split NAME` chooses one"
        )
    if selection.files and set(selection.files.values()) <= {"validation", "test"}:
        if not Path(place).expanduser().is_dir():  # the user named these files
            return dict.fromkeys(selection.files, "train")
        raise DataError(
            f"{shown(place)} has no training split, only {listed(list(selection.files))}:"
            f" name a file to train on it, or {_ALL}"
        )
    files = selection.in_use()
    for name in selection.files:
        if name not in files:
            report.skip_file(name, "is in the test split")
    return files


class _Reading:
    def __init__(
        self,
        parser: Parser,
        spec: ExamplesSpec | LocalFiles,
        report: DatasetReport,
        field: str,
        reader: Reader,
    ) -> None:
        self._parser = parser
        self._encoding = spec.encoding
        self._layouts = Layouts(spec.column, spec.columns or ColumnsSpec())
        self._needs_pairs = bool(spec.columns and spec.columns.rejected)
        self._has_labels = bool(spec.columns and spec.columns.labels)
        self._unlabelled = spec.columns.unlabelled if spec.columns else ()
        self._report = report
        self._field = field
        self._reader = reader
        self._holds_out = spec.train_split != EVERYTHING

    def records(self, name: str, path: Path, split: Split, *, required: bool) -> Iterator[Record]:
        """Yield a file's records. An unreadable file is skipped, unless required or partly read."""
        size = path.stat().st_size
        try:
            with closing(self._content(name, path)) as content:
                unknown, first = self._find_start(content)
                if first is None:
                    self._report.skip_file(name, "has no text")
                    return
                if self._needs_pairs and isinstance(first, Passage):
                    self._report.skip_file(name, "has no preference pairs", size)
                    return
                if self._has_labels and split != "train" and self._lacks_labels(path, first):
                    self._report.skip_file(name, "has no labels")
                    return
                required = True
                self._report.use_file(name, _PURPOSES[split], size)
                yield from self._converted(
                    name, path, chain(unknown, [first], content), split != "train"
                )
        except UnreadableError as error:
            is_unlabelled = isinstance(error, ColumnsError) and split != "train"
            if is_unlabelled and self._reader >= Reader.SHAPES:
                self._report.skip_file(name, "lacks the columns of the training data")
            elif required:
                raise DataError(shown(f"{name} {error}")) from error
            else:
                self._report.skip_file(name, str(error), size)

    def _lacks_labels(self, path: Path, first: Row | Passage) -> bool:
        if isinstance(first, Passage):
            return True
        if not self._placeholder_in(first):
            return False
        with Parser() as parser, closing(self._read(path, parser, Counter())) as items:
            return all(isinstance(item, Row) and self._placeholder_in(item) for item in items)

    def _placeholder_in(self, row: Row) -> str:
        answer = self._layouts.answer_in(row.cells) if self._unlabelled else ""
        return answer if answer in self._unlabelled else ""

    def _content(self, name: str, path: Path) -> Generator[Row | Passage]:
        with closing(self._read(path, self._parser, self._report.line_uses)) as items:
            if self._reader is Reader.FIRST:
                yield from items
            else:
                yield from with_chosen_texts(self._standardized(name, items), self._layouts)

    def _read(self, path: Path, parser: Parser, uses: Counter[LineUse]) -> Generator[Row | Passage]:
        return read_file(
            path, parser, self._layouts, self._encoding, reader=self._reader, line_uses=uses
        )

    def _standardized(self, name: str, items: Iterable[Row | Passage]) -> Iterator[Row | Passage]:
        field = self._field if suffix_of(name) == ".json" else ""
        excluded = ""
        for item in items:
            if isinstance(item, Passage):
                yield item
            elif field and item.section not in ("", field):
                if item.section != excluded:
                    excluded = item.section
                    self._report.skip_file(f"{excluded!r} in {name}", "is not the card's field")
            else:
                row = replace(item, cells=self._layouts.reshaped(item.cells))
                layout = self._layouts.of_row(row.cells)
                yield standardized(row, layout) if layout else row

    def _find_start(
        self, content: Iterator[Row | Passage]
    ) -> tuple[list[Row], Row | Passage | None]:
        """Return placeholders for the leading rows without a layout, and the item after them."""
        unknown: list[Row] = []
        columns: list[str] = []
        for item in content:
            if isinstance(item, Passage) or self._layouts.of_row(item.cells):
                return unknown, item
            columns = columns or list(item.cells)
            unknown.append(Row({}, item.position, problem=item.problem))
            if len(unknown) >= ROWS_WITHOUT:
                break
        if unknown:
            raise self._layouts.mismatch(columns)
        return [], None

    def _converted(
        self, name: str, path: Path, content: Iterable[Row | Passage], validation: bool
    ) -> Iterator[Record]:
        line = 1
        section = ""
        held_out = False
        splits = HeldOutRows(
            name, self._field, lambda parser: self._read(path, parser, Counter()), self._reader
        )
        for item in content:
            if isinstance(item, Passage):
                first = Line(name, line)
                records = [Record(item, validation, str(first), first_line=first)]
                line += item.text.count("\n")
            else:
                if item.section != section:
                    section = item.section
                    held_out = self._holds_out and splits.has_section(section)
                    if held_out:
                        self._report.use_file(f"{section!r} in {name}", "validation", 0)
                marked = self._holds_out and self._is_marked_held_out(item, splits)
                records = self._row_records(
                    item, validation or held_out or marked, f"{name}, {item.position}"
                )
            for record in records:
                self._report.count_row()
                yield record

    def _is_marked_held_out(self, row: Row, splits: HeldOutRows) -> bool:
        if not (column := splits.marking_column(row)):
            return False
        self._report.use_columns((), {column: "training or validation"})
        return True

    def _row_records(self, row: Row, validation: bool, source: str) -> list[Record]:
        layout = self._layouts.of_row(row.cells)
        if layout is None:
            return self._skipped(row.problem or "missing or unrecognized columns", source)
        if mark := self._placeholder_in(row):
            return self._skipped(f"{mark!r} instead of a label", source)
        conversion = Conversion(row.cells, layout)
        try:
            # The round trip ensures that peers accept every record.
            lines = [line_of(Record(example, validation)) for example in conversion.examples()]
            records = [parse_line(line, source) for line in lines]
            if conversion.alternatives:
                records = [replace(r, alternatives=conversion.alternatives) for r in records]
        except RowError as error:
            return self._skipped(str(error), source)
        except UnicodeEncodeError:
            return self._skipped("invalid Unicode", source)
        except (ValueError, RecursionError) as error:
            return self._skipped(f"invalid example ({error})", source)
        self._report.use_columns(row.cells, conversion.uses)
        for note in dict.fromkeys(filter(None, (row.note, *conversion.notes))):
            self._report.note(note, source)
        return records

    def _skipped(self, reason: str, source: str) -> list[Record]:
        self._report.count_row()
        self._report.skip(reason, source)
        return []
