"""Rows of JSONL, a JSON list, or an object that wraps lists, told apart by content."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TextIO

from murmura.swarm.inputs.data.errors import UnreadableError
from murmura.swarm.inputs.data.examples.headers import column_numbers
from murmura.swarm.inputs.data.examples.json_scanner import Scanner
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.examples.messages import is_message
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.row import Row, items_of
from murmura.swarm.inputs.data.examples.splits import split_named


def json_rows(stream: TextIO, layouts: Layouts, reader: Reader = Reader.DIALECTS) -> Iterator[Row]:
    """Yield the rows of a seekable stream. Raises UnreadableError."""
    transposes = reader > Reader.FIRST
    scanner = Scanner(stream)
    problem = ""
    opening = scanner.peek()
    try:
        first = scanner.value()
    except UnreadableError as error:
        is_container = opening in ("[", "{")  # too large for a row; a syntax error will recur
        problem = str(error) if transposes else ""
    else:
        is_alone = not scanner.peek()
        if is_alone and reader >= Reader.SHAPES and _has_rows_by_id(first, layouts):
            first = {str(number): row for number, row in enumerate(first.values())}
        if is_alone and transposes and (rows := _transposed(first, layouts)):
            yield from (Row(cells, f"row {number}") for number, cells in enumerate(rows, 1))
            return
        is_container = is_alone and _is_container(first, layouts)
    stream.seek(0)
    scanner = Scanner(stream)
    if is_container and opening == "[":
        yield from _list_rows(scanner, reader)
    elif is_container:
        yield from _wrapped_rows(scanner, reader, problem)
    while scanner.peek():
        position = f"line {scanner.line}"
        yield from (Row(cells, position) for cells in _cells(scanner.value(), reader))


def _has_rows_by_id(value: Any, layouts: Layouts) -> bool:
    """An object of objects may hold rows or columns. A table is longer than it is wide."""
    if not (isinstance(value, dict) and all(isinstance(row, dict) for row in value.values())):
        return False
    inner = {key for row in value.values() for key in row}
    is_index = all(key.isdecimal() for key in inner)
    return len(value) > len(inner) and not (is_index or layouts.of_row(value))


def _transposed(value: Any, layouts: Layouts) -> list[dict[str, Any]]:
    """Return the rows of an object of columns, or of another of pandas' orientations."""
    match value:
        case {"columns": [str(), *_] as names, "data": [[*_], *_] as rows}:
            return [dict(zip(map(str, names), items_of(row), strict=False)) for row in rows]
        case dict() if all(key.isdecimal() and isinstance(value[key], dict) for key in value):
            return list(value.values())
        case dict():
            return _indexed_rows(value, layouts) or _zipped_rows(value, layouts)
    return []


def _indexed_rows(value: dict[str, Any], layouts: Layouts) -> list[dict[str, Any]]:
    """Columns map an index to their cells. Other keys beside them are metadata."""
    columns = {k: v for k, v in value.items() if isinstance(v, dict) and not is_message(v)}
    indices = [column.keys() for column in columns.values()]
    index = dict.fromkeys(key for keys in indices for key in keys)
    layout = layouts.of_row(value)
    is_table = layout == layouts.of_row(columns) if layout else len(columns) == len(value)
    if not is_table or not any(keys == index.keys() for keys in indices):
        return []
    return [{name: cells[key] for name, cells in columns.items() if key in cells} for key in index]


def _zipped_rows(value: dict[str, Any], layouts: Layouts) -> list[dict[str, Any]]:
    columns = {k: v for k, v in value.items() if _is_list_of_rows(v, layouts)}
    layout = layouts.of_row(value)
    lengths = set(map(len, columns.values()))
    if not layout or layout != layouts.of_row(columns) or len(columns) < 2 or len(lengths) > 1:
        return []
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


def _is_container(value: Any, layouts: Layouts) -> bool:
    """Tell whether a file's only value holds the rows, instead of being one."""
    if isinstance(value, dict):
        lists = {key for key in value if _is_list_of_rows(value[key], layouts)}
        layout = layouts.of_row(value)
        return bool(lists & {layout.text, layout.messages} if layout else lists)
    return _is_list_of_rows(value, layouts)


def _is_list_of_rows(value: Any, layouts: Layouts) -> bool:
    """A list of messages is one conversation instead."""
    return isinstance(value, list) and not any(
        is_message(item) and not layouts.of_row(item) for item in value[:1]
    )


def _wrapped_rows(scanner: Scanner, reader: Reader, problem: str) -> Iterator[Row]:
    """`problem` is why the object could not be read whole, as one without lists must be."""
    for _ in scanner.entries("{", "}"):
        key = str(scanner.value())
        scanner.expect(":")
        if scanner.peek() == "[":
            problem = ""
            yield from _list_rows(scanner, reader, key)
        else:
            scanner.value()
    if problem:
        raise UnreadableError(f'{problem}; save a table from pandas with `orient="records"`')


def _list_rows(scanner: Scanner, reader: Reader, key: str = "") -> Iterator[Row]:
    # Under another key, strings may be metadata such as tags.
    column = "text" if key in ("", "data") or split_named(key) else key
    for number in scanner.entries("[", "]"):
        position = f"line {scanner.line}, item {number}"
        yield from (Row(cells, position, key) for cells in _cells(scanner.value(), reader, column))


def _cells(value: Any, reader: Reader, text_column: str = "text") -> Iterator[dict[str, Any]]:
    match value:
        case {"paragraphs": [{"qas": _}, *_] as paragraphs}:  # an article of the original SQuAD
            for paragraph in map(_object, paragraphs):
                for question in map(_object, items_of(paragraph.get("qas"))):
                    yield {"context": paragraph.get("context"), **question}
        case str():
            yield {text_column: value}
        case list() if reader >= Reader.SHAPES and not any(map(is_message, value)):
            yield dict(zip(column_numbers(len(value)), value, strict=True))
        case list():
            yield {"messages": value}
        case _:
            yield _object(value)


def _object(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
