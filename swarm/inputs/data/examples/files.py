"""Read one file of any supported format, as rows of a table or passages of a document."""

from __future__ import annotations

import gzip
import io
import json
import re
import zlib
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import groupby
from pathlib import Path
from typing import Final

from murmura.swarm.inputs.data.encodings import decoding_problem, encodings_of, plain_blocks
from murmura.swarm.inputs.data.errors import EncodingError, UnreadableError
from murmura.swarm.inputs.data.examples.example import Passage
from murmura.swarm.inputs.data.examples.grids import csv_rows, sheet_rows, with_list_headers
from murmura.swarm.inputs.data.examples.json_rows import json_rows
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.examples.passages import passages_of
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.report import LineUse
from murmura.swarm.inputs.data.examples.row import Row, structured
from murmura.swarm.inputs.data.examples.shapes import (
    Shape,
    assumed_shape,
    starts_conversations,
    table_shape,
    text_shape,
)
from murmura.swarm.inputs.data.examples.splits import suffix_of
from murmura.swarm.inputs.data.formats import (
    HEAD_BYTES,
    LFS_POINTER,
    LFS_PROBLEM,
    format_of,
    opened,
)
from murmura.swarm.inputs.data.parser_process import Parser
from murmura.swarm.inputs.data.parsers import READERS

_ESCAPED_BYTE: Final = re.compile("[\udc80-\udcff]")


def read_file(
    path: Path,
    parser: Parser,
    layouts: Layouts,
    encoding: str,
    *,
    reader: Reader = Reader.SHAPES,
    line_uses: Counter[LineUse] | None = None,
    documents: bool = True,
) -> Generator[Row | Passage]:
    """Yield the file's content. Raises UnreadableError.

    Args:
      line_uses: counts the lines of delimited text.
      documents: False yields nothing unless the file is a table.
    """
    is_raw = reader is Reader.FIRST
    try:
        with opened(path) as file:
            head = file.read(HEAD_BYTES)
        form = _format(path.name, head)
        if form == "parquet":
            with closing(parser.pieces(path, "parquet-rows")) as pieces:
                for number, piece in enumerate(pieces, 1):
                    yield Row(json.loads(piece), f"row {number}")
        elif form == "xlsx":
            with closing(parser.pieces(path, "xlsx-rows")) as pieces:
                for sheet, rows in groupby(map(json.loads, pieces), key=lambda row: row[0]):
                    texts = (
                        (number, [raw if is_raw else shown or raw for raw, shown in cells])
                        for _, number, cells in rows
                    )
                    yield from sheet_rows(sheet, texts, layouts, reader)
        elif form not in READERS:
            with _text(path, _encoding(path, encodings_of(head, encoding))) as stream:
                if form == "plain":
                    form = _sniffed(stream, layouts, reader, suffix_of(path.name))
                if form in ("json", "jsonl"):
                    found = json_rows(stream, layouts, reader)
                    yield from (
                        found if reader < Reader.SHAPES else with_list_headers(found, layouts)
                    )
                elif shape := _shape(stream, layouts, reader, form):
                    uses = Counter() if line_uses is None else line_uses
                    yield from csv_rows(stream, shape, uses, reader)
                elif documents:
                    yield from passages_of(plain_blocks(stream))
        elif documents:
            with closing(parser.pieces(path, form, encoding=encoding)) as pieces:
                yield from passages_of(_with_line_feeds(pieces))
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise UnreadableError("is damaged or truncated") from error
    except OSError as error:
        raise UnreadableError(f"cannot be read: {error.strerror or error}") from error


def _format(name: str, head: bytes) -> str:
    if head.startswith(LFS_POINTER):
        raise UnreadableError(LFS_PROBLEM)
    suffix = suffix_of(name)
    if suffix == ".arrow":
        raise UnreadableError("is an Arrow file: save it with `Dataset.to_parquet`")
    return suffix[1:] if suffix in (".parquet", ".xlsx") else format_of(name, head, lists=True)


def _sniffed(stream: io.TextIOWrapper, layouts: Layouts, reader: Reader, suffix: str) -> str:
    """Recognize a table by the first line of a text file."""
    is_earlier = reader < Reader.SHAPES
    if is_earlier and suffix != ".txt":
        return "plain"
    line = stream.readline(HEAD_BYTES)
    stream.seek(0)
    row = structured(line)
    if isinstance(row, dict) and (layouts.of_row(row) or not layouts.is_required):
        return "jsonl"
    has_header = starts_conversations(line, layouts if is_earlier else layouts.by_name)
    return "csv" if has_header and suffix == ".txt" else "plain"


def _shape(stream: io.TextIOWrapper, layouts: Layouts, reader: Reader, form: str) -> Shape | None:
    """A text file is a table only if it has the columns that are wanted."""
    if form == "csv":
        shape = (assumed_shape if reader < Reader.SHAPES else table_shape)(stream, layouts)
    else:
        shape = None if reader < Reader.SHAPES else text_shape(stream, layouts)
    if shape is None or not layouts.is_required or layouts.of_header(shape.all_names):
        return shape
    # Beside tables of the task, one that lacks its columns must not become plain text.
    if form == "csv" or (len(layouts.named) > 1 and shape.delimiter == "\t"):
        raise layouts.mismatch(shape.names)
    return None


@contextmanager
def _text(path: Path, encoding: str, errors: str = "strict") -> Iterator[io.TextIOWrapper]:
    with opened(path) as file, io.TextIOWrapper(file, encoding, errors) as stream:
        yield stream


def _encoding(path: Path, candidates: tuple[str, ...]) -> str:
    """Return the first encoding that fits the whole file, since yielded rows cannot be revised."""
    problems: list[UnicodeDecodeError] = []
    for encoding in candidates:
        try:
            with _text(path, encoding) as stream:
                for _ in plain_blocks(stream):
                    pass
            return encoding
        except UnicodeDecodeError as error:
            problems.append(error)
    where = f" (line {_first_invalid_line(path)})" if candidates[0].startswith("utf-8") else ""
    raise EncodingError(decoding_problem(problems[0], candidates) + where)


def _first_invalid_line(path: Path) -> int:
    line = 1
    with _text(path, "utf-8", "surrogateescape") as stream:
        for block in plain_blocks(stream):
            if invalid := _ESCAPED_BYTE.search(block):
                return line + block.count("\n", 0, invalid.start())
            line += block.count("\n")
    return line


def _with_line_feeds(pieces: Iterable[str]) -> Iterator[str]:
    return map(io.IncrementalNewlineDecoder(None, translate=True).decode, pieces)
