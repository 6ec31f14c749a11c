"""Read the documents of a shard. Runs in `swarm.inputs.data.parser_process`.

Each piece has whole documents, and `SEPARATOR` follows each. The last piece is `SEPARATOR` and the
number of rows without text, or else `SEPARATOR` and why no machine can read the shard.
"""

from __future__ import annotations

import io
import re
import zlib
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, BinaryIO, Final

from murmura.protocols.run.data import ColumnsSpec
from murmura.swarm.inputs.data.errors import ContentError, ParserUnavailableError, UnreadableError
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.formats import LFS_POINTER, LFS_PROBLEM
from murmura.swarm.inputs.data.parser_process import Reader, main
from murmura.swarm.inputs.data.parsers import arrow_problem
from murmura.swarm.inputs.data.shards.json_rows import (
    column_in,
    json_object,
    json_texts,
    load_pyarrow,
    missing_column,
)

SEPARATOR: Final = "\0"
_PIECE_CHARACTERS: Final = 1 << 18
_BATCH_ROWS: Final = 128
_BUFFER_BYTES: Final = 1 << 20
_ZSTD: Final = b"\x28\xb5\x2f\xfd"
_RESOURCES: Final = re.compile("alloc|memory|resource|thread", re.IGNORECASE)
"""Arrow's codecs report a lack of these with the same class of error as damage."""


def read_json_shard(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    yield from _pieces(json_texts(file, encoding, Layouts(column, ColumnsSpec())), column)


def read_table_shard(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """Read Parquet or Arrow. Some writers store text as bytes."""
    arrow = load_pyarrow()
    try:
        arrays = _arrays(file, Layouts(column, ColumnsSpec()))
        cells = (cell.as_py() for array in arrays for cell in array)
        texts = (c.decode(errors="replace") if isinstance(c, bytes) else c for c in cells)
        yield from _pieces(texts, column)
    except MemoryError as error:
        raise UnreadableError(
            "needs more memory than the parser has: write it with smaller row groups, such as"
            " pyarrow's `row_group_size=100`, or as JSON Lines"
        ) from error
    except arrow.ArrowException as error:
        raise arrow_problem(error) from error


def _arrays(file: BinaryIO, layouts: Layouts) -> Iterator[Any]:
    def column_of(schema: Any) -> str:
        if column := column_in(tuple(schema.names), layouts):
            return column
        raise missing_column(tuple(schema.names), layouts)

    arrow = load_pyarrow()
    if _starts_with(file, b"ARROW1"):
        table = arrow.ipc.open_file(file)
        batches = map(table.get_batch, range(table.num_record_batches))
    elif _starts_with(file, b"\xff\xff\xff\xff"):
        batches = arrow.ipc.open_stream(file)
    else:
        table = arrow.parquet.ParquetFile(file, buffer_size=_BUFFER_BYTES, pre_buffer=False)
        columns = [column_of(table.schema_arrow)]
        batches = table.iter_batches(_BATCH_ROWS, columns=columns, use_threads=False)
    return (batch[column_of(batch.schema)] for batch in batches)


def _starts_with(file: BinaryIO, start: bytes) -> bool:
    found = file.read(len(start))
    file.seek(0)
    return found == start


def read_parquet_shard(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """For runs with `data.reader = 1`."""
    arrow = load_pyarrow()
    try:
        table = arrow.parquet.ParquetFile(file, buffer_size=_BUFFER_BYTES, pre_buffer=False)
        if column not in (names := table.schema_arrow.names):
            raise ContentError(f"has no column {column!r}, only {', '.join(names)[:200]!a}")
        batches = table.iter_batches(_BATCH_ROWS, columns=[column], use_threads=False)
        yield from _pieces((text for batch in batches for text in batch[0].to_pylist()), column)
    except arrow.ArrowException as error:
        raise arrow_problem(error) from error


def read_jsonl_shard(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """For runs with `data.reader = 1`."""
    is_zstd = _starts_with(file, _ZSTD)
    lines = (
        io.BufferedReader(load_pyarrow().CompressedInputStream(file, "zstd")) if is_zstd else file
    )
    yield from _pieces(_values(lines, column), column)


def _values(lines: Iterable[bytes], column: str) -> Iterator[object]:
    rows = objects = 0
    for row in (json_object(line) for line in lines if not line.isspace()):
        rows += 1
        objects += row is not None
        yield row.get(column) if row else None
    if rows and not objects:
        raise ContentError("has no text (expected one JSON object per line)")


def _pieces(values: Iterator[object], column: str) -> Iterator[str]:
    documents = []
    size = 0
    rows = 0
    unusable = 0
    for value in values:
        rows += 1
        if not (text := value.replace(SEPARATOR, "") if isinstance(value, str) else ""):
            unusable += 1
            continue
        documents.append(text + SEPARATOR)
        if (size := size + len(text)) >= _PIECE_CHARACTERS:
            yield "".join(documents)
            documents = []
            size = 0
    if unusable == rows:
        raise ContentError(f"has no text in the column {column!r}" if rows else "has no rows")
    yield "".join(documents)
    yield f"{SEPARATOR}{unusable}"


def _with_verdict(read: Reader, file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    try:
        if _starts_with(file, LFS_POINTER):
            raise ContentError(LFS_PROBLEM)
        yield from read(file, encoding, column)
    except ContentError as error:
        yield f"{SEPARATOR}{error}"
    except ParserUnavailableError:
        raise
    except Exception as error:
        if not _is_damage(cause := error.__cause__ or error):
            raise
        yield f"{SEPARATOR}is damaged: {str(cause)[:200]!a}"


def _is_damage(error: BaseException) -> bool:
    """Members must agree on what they skip, so any doubt counts as this machine's problem."""
    if _RESOURCES.search(str(error)):
        return False
    if isinstance(error, OSError):
        return error.errno is None  # from a decoder, and not from the system
    return (
        isinstance(error, EOFError | ValueError | zlib.error) or type(error).__name__ == "LZMAError"
    )


SHARD_READERS: Final[dict[str, Reader]] = {
    "json-shard": partial(_with_verdict, read_json_shard),
    "table-shard": partial(_with_verdict, read_table_shard),
    "parquet-shard": partial(_with_verdict, read_parquet_shard),
    "jsonl-shard": partial(_with_verdict, read_jsonl_shard),
}

if __name__ == "__main__":
    main(SHARD_READERS)
