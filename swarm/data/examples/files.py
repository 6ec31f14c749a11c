"""Read one file of any supported format, as rows of a table or passages of a document."""

from __future__ import annotations

import gzip
import io
import json
import re
import zlib
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import groupby
from pathlib import Path
from typing import Final

from murmura.swarm.data.encodings import decoding_problem, encodings_of, plain_blocks
from murmura.swarm.data.errors import UnreadableError
from murmura.swarm.data.examples.example import Passage
from murmura.swarm.data.examples.grids import csv_rows, is_header, sheet_rows
from murmura.swarm.data.examples.json_rows import json_rows
from murmura.swarm.data.examples.layout import Layouts
from murmura.swarm.data.examples.passages import passages_of
from murmura.swarm.data.examples.row import Row, structured
from murmura.swarm.data.examples.splits import suffix_of
from murmura.swarm.data.formats import HEAD_BYTES, LFS_POINTER, LFS_PROBLEM, format_of, opened
from murmura.swarm.data.parser_process import Parser
from murmura.swarm.data.parsers import READERS

_ESCAPED_BYTE: Final = re.compile("[\udc80-\udcff]")


def read_file(
    path: Path, parser: Parser, layouts: Layouts, encoding: str, *, earlier: bool = False
) -> Generator[Row | Passage]:
    """Yield the file's content; `earlier` is as for `read_records`. Raises UnreadableError."""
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
                        (number, [raw if earlier else shown or raw for raw, shown in cells])
                        for _, number, cells in rows
                    )
                    yield from sheet_rows(sheet, texts, layouts)
        elif form in READERS:
            with closing(parser.pieces(path, form, encoding=encoding)) as pieces:
                yield from passages_of(_with_line_feeds(pieces))
        else:
            with _text(path, _encoding(path, encodings_of(head, encoding))) as stream:
                if suffix_of(path.name) == ".txt" and form == "plain":
                    form = _sniffed(stream, layouts)
                if form == "plain":
                    yield from passages_of(plain_blocks(stream))
                elif form == "csv":
                    yield from csv_rows(stream, layouts)
                else:
                    yield from json_rows(stream, layouts, transposes=not earlier)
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


def _sniffed(stream: io.TextIOWrapper, layouts: Layouts) -> str:
    """Recognize a table that was saved as .txt."""
    line = stream.readline(HEAD_BYTES)
    stream.seek(0)
    if isinstance(row := structured(line), dict) and layouts.of_row(row):
        return "jsonl"
    return "csv" if is_header(line, layouts) else "plain"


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
    raise UnreadableError(decoding_problem(problems[0], candidates) + where)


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
