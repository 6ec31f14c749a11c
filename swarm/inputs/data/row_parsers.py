"""Read binary tables in the parser process. Each piece of text is one row as JSON."""

from __future__ import annotations

import datetime as dt
import json
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any, BinaryIO, Final

from murmura.swarm.inputs.data.errors import ParserUnavailableError
from murmura.swarm.inputs.data.number_formats import formatted
from murmura.swarm.inputs.data.parsers import arrow_problem
from murmura.swarm.runtime.extras import needs_extra

_BATCH_ROWS: Final = 64
_BUFFER_BYTES: Final = 1 << 20


def read_parquet_rows(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """Yield each row as an object."""
    with needs_extra("huggingface", "", ParserUnavailableError):
        import pyarrow as pa
        from pyarrow import parquet
    try:
        table = parquet.ParquetFile(file, buffer_size=_BUFFER_BYTES, pre_buffer=False)
        for batch in table.iter_batches(_BATCH_ROWS, use_threads=False):
            for row in batch.to_pylist(maps_as_pydicts="strict"):
                yield json.dumps({name: _plain(value) for name, value in row.items()}, default=str)
    except pa.ArrowException as error:
        raise arrow_problem(error) from error


def _plain(value: Any) -> Any:
    """Decode bytes, and drop the nulls that pad structs to their common schema."""
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_plain(item) for item in value]
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return None
    return value


def read_xlsx_rows(file: BinaryIO, encoding: str, column: str) -> Iterator[str]:
    """Yield [sheet name, row number, cells] for the visible sheets, with formulas' saved results.

    A cell is its value as text, and its text with the number format if that is understood.
    """
    with needs_extra("huggingface", "", ParserUnavailableError):
        import openpyxl
    book = openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False)
    with closing(book):
        for sheet in book.worksheets:
            if sheet.sheet_state != "visible":
                continue
            sheet.reset_dimensions()  # some writers understate them, which would drop rows
            for number, row in enumerate(sheet.rows, 1):
                cells = [(_cell_text(cell.value), _shown(cell)) for cell in row]
                if any(text for text, _ in cells):
                    yield json.dumps([sheet.title, number, cells])


def _shown(cell: Any) -> str | None:
    try:
        return formatted(cell.value, cell.number_format or "")
    except IndexError:  # the file lacks the cell's style
        return None


def _cell_text(value: Any) -> str:
    if isinstance(value, bool):
        return json.dumps(value)
    if isinstance(value, float):
        return f"{value:.15g}"  # Excel's precision
    if isinstance(value, dt.datetime):
        return str(value).removesuffix(" 00:00:00")
    return "" if value is None else re.sub(r"(\r|_x000D_)\n?", "\n", str(value))


ROW_READERS: Final[dict[str, Callable[[BinaryIO, str, str], Iterator[str]]]] = {
    "parquet-rows": read_parquet_rows,
    "xlsx-rows": read_xlsx_rows,
}
