"""Read the documents of a shard. Runs in `swarm.data.parser_process`.

Each piece has whole documents, and `SEPARATOR` follows each. The last piece is `SEPARATOR` and the
number of rows without text, or else `SEPARATOR` and why no machine can read the shard.
"""

from __future__ import annotations

import io
import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, BinaryIO, Final, TypeAlias

from murmura.swarm.data.errors import ContentError, ParserUnavailableError
from murmura.swarm.data.parsers import arrow_problem, missing_package

SEPARATOR: Final = "\0"
_PIECE_CHARACTERS: Final = 1 << 18
_BATCH_ROWS: Final = 128
_BUFFER_BYTES: Final = 1 << 20
_ZSTD: Final = b"\x28\xb5\x2f\xfd"
_RESOURCES: Final = re.compile("alloc|memory|resource|thread", re.IGNORECASE)
"""Arrow's codecs report a lack of these with the same class of error as damage."""

Reader: TypeAlias = Callable[[BinaryIO, str, str], Iterator[str]]


def read_parquet_shard(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    arrow = _pyarrow()
    try:
        table = arrow.parquet.ParquetFile(file, buffer_size=_BUFFER_BYTES, pre_buffer=False)
        if column not in (names := table.schema_arrow.names):
            raise ContentError(f"has no column {column!r}, only {', '.join(names)[:200]!a}")
        batches = table.iter_batches(_BATCH_ROWS, columns=[column], use_threads=False)
        yield from _pieces((text for batch in batches for text in batch[0].to_pylist()), column)
    except arrow.ArrowException as error:
        raise arrow_problem(error) from error


def read_jsonl_shard(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    is_zstd = file.read(len(_ZSTD)) == _ZSTD
    file.seek(0)
    lines = io.BufferedReader(_pyarrow().CompressedInputStream(file, "zstd")) if is_zstd else file
    yield from _pieces(_values(lines, column), column)


def _values(lines: Iterable[bytes], column: str) -> Iterator[object]:
    rows = objects = 0
    for row in (_object(line) for line in lines if not line.isspace()):
        rows += 1
        objects += row is not None
        yield row.get(column) if row else None
    if rows and not objects:
        raise ContentError("has no text (expected one JSON object per line)")


def _object(line: bytes) -> dict[str, object] | None:
    try:
        row = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return row if isinstance(row, dict) else None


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
        raise ContentError(f"has no text in the column {column!r}")
    yield "".join(documents)
    yield f"{SEPARATOR}{unusable}"


def _pyarrow() -> Any:
    try:
        import pyarrow.parquet
    except Exception as error:  # a build for another NumPy raises ValueError
        raise missing_package("pyarrow", "huggingface", error) from error
    return pyarrow


def _with_verdict(read: Reader, file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    try:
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
    return isinstance(error, EOFError | ValueError | zlib.error)


SHARD_READERS: Final[dict[str, Reader]] = {
    "parquet-shard": partial(_with_verdict, read_parquet_shard),
    "jsonl-shard": partial(_with_verdict, read_jsonl_shard),
}
