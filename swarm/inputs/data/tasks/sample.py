"""Sample the rows of the whole training split, in bounded memory and regardless of their order."""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

from murmura.protocols.run.data import ColumnsSpec, ExamplesSpec, LocalFiles
from murmura.swarm.inputs.data.errors import DataError, EncodingError, UnreadableError
from murmura.swarm.inputs.data.examples.files import read_file
from murmura.swarm.inputs.data.examples.held_out import HeldOutRows
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.reading import find_files
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.inputs.data.examples.row import Row, text_of
from murmura.swarm.inputs.data.examples.selection import EVERYTHING
from murmura.swarm.inputs.data.examples.splits import TABLES, suffix_of
from murmura.swarm.inputs.data.parser_process import Parser

_ROWS_MAX: Final = 2000
_ROWS_MIN: Final = 8
_BYTES_MAX: Final = 8 << 20
_ANY_BYTES: Final = "latin-1"
_TEXT_FILES_MAX: Final = 64
"""Only the largest files of a collection of documents are searched for tables."""

_Rows: TypeAlias = Iterator[tuple[dict[str, Any], bool]]
"""The cells of each row, and whether it is held out."""


@dataclass(slots=True)
class Sample:
    rows: list[dict[str, Any]] = field(default_factory=list)
    """Distinct, and in the order of their hashes."""
    held_out: list[dict[str, Any]] = field(default_factory=list)
    """The same of the validation data."""
    may_be_documents: bool = True
    """No row comes from a file that is named as a table."""
    encoding_problem: str = ""
    """The error that reading will end with, so that one message can give all advice."""


def sample_of(spec: ExamplesSpec | LocalFiles) -> Sample:
    """Any error is left for `read_records` to report."""
    sample = Sample()
    with suppress(DataError, OSError):
        training, held_out = _LowestHashes(), _LowestHashes()
        for cells, is_held_out in _rows(spec, sample):
            (held_out if is_held_out else training).add(cells)
        sample.rows, sample.held_out = training.rows(), held_out.rows()
    return sample


def _rows(spec: ExamplesSpec | LocalFiles, sample: Sample) -> _Rows:
    found = find_files(spec.pattern, spec, DatasetReport())
    names = [name for name, split in found.splits.items() if split in (None, "train")]
    tables = {name for name in names if suffix_of(name) in TABLES}
    sizes = {name: found.paths[name].stat().st_size for name in names if name not in tables}
    texts = heapq.nlargest(_TEXT_FILES_MAX, sizes, key=lambda name: sizes[name])
    with Parser() as parser:
        tabular = [name for name in texts if _is_table(found.paths[name], parser, spec)]
        if 2 * sum(sizes[name] for name in tabular) < sum(sizes[name] for name in texts):
            tabular = []  # a collection of documents that happens to contain a list
        for name in (*sorted(tables), *tabular):
            for encoding in (spec.encoding, _ANY_BYTES):
                try:
                    for row in _file_rows(found.paths[name], parser, spec, encoding, found.field):
                        sample.may_be_documents &= name not in tables
                        yield row
                except EncodingError as error:
                    sample.encoding_problem = f"{name} {error}"
                    continue
                except UnreadableError:
                    pass
                break
        for name in found.splits.keys() - names if tables or tabular else ():
            with suppress(UnreadableError):
                rows = _file_rows(found.paths[name], parser, spec, spec.encoding, found.field)
                yield from ((cells, True) for cells, _ in rows)


def _is_table(path: Path, parser: Parser, spec: ExamplesSpec | LocalFiles) -> bool:
    with suppress(UnreadableError):
        return any(_file_rows(path, parser, spec, spec.encoding or _ANY_BYTES, ""))
    return False


def _file_rows(
    path: Path, parser: Parser, spec: ExamplesSpec | LocalFiles, encoding: str, key: str
) -> _Rows:
    layouts = Layouts(spec.column, spec.columns or ColumnsSpec(), is_required=False)
    read = partial(read_file, path, layouts=layouts, encoding=encoding, documents=False)
    held_out = HeldOutRows(path.name, key, read, Reader.SHAPES)
    with closing(read(parser)) as rows:
        for row in rows:
            if not isinstance(row, Row) or not row.cells or (key and row.section not in ("", key)):
                continue
            is_held_out = held_out.has_section(row.section) or held_out.marking_column(row)
            yield row.cells, bool(is_held_out) and spec.train_split != EVERYTHING


class _LowestHashes:
    """Bottom-k sampling: keeps as many rows as the limits allow."""

    def __init__(self) -> None:
        self._kept: dict[int, dict[str, Any]] = {}
        self._highest_first: list[tuple[int, int]] = []
        self._ceiling = 1 << 64
        self._size = 0

    def add(self, cells: dict[str, Any]) -> None:
        kept = self._kept
        content = "\0".join([*cells, *map(text_of, cells.values())]).encode(errors="replace")
        key = int.from_bytes(hashlib.blake2b(content, digest_size=8).digest())
        if key >= self._ceiling or key in kept:
            return
        kept[key] = cells
        self._size += len(content)
        heapq.heappush(self._highest_first, (-key, len(content)))
        while len(kept) > _ROWS_MAX or (self._size > _BYTES_MAX and len(kept) > _ROWS_MIN):
            negated, length = heapq.heappop(self._highest_first)
            self._ceiling = -negated
            self._size -= length
            del kept[self._ceiling]

    def rows(self) -> list[dict[str, Any]]:
        return [self._kept[key] for key in sorted(self._kept)]
