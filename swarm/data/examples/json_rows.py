"""Rows of JSONL, a JSON list, or an object that wraps lists, told apart by content."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, TextIO

from murmura.swarm.data.errors import UnreadableError
from murmura.swarm.data.examples.json_scanner import Scanner
from murmura.swarm.data.examples.layout import Layouts
from murmura.swarm.data.examples.messages import is_message
from murmura.swarm.data.examples.row import Row, items_of
from murmura.swarm.data.examples.splits import split_named

_COLUMNS_MAX: Final = 256


def json_rows(stream: TextIO, layouts: Layouts, *, transposes: bool = True) -> Iterator[Row]:
    """Yield the rows of a seekable stream. Raises UnreadableError."""
    scanner = Scanner(stream)
    opening = scanner.peek()
    try:
        first = scanner.value()
    except UnreadableError:
        is_container = opening in ("[", "{")  # too large for a row; a syntax error will recur
    else:
        is_alone = not scanner.peek()
        if is_alone and transposes and (rows := _transposed(first, layouts)):
            yield from (Row(cells, f"row {number}") for number, cells in enumerate(rows, 1))
            return
        is_container = is_alone and _is_container(first, layouts)
    stream.seek(0)
    scanner = Scanner(stream)
    if is_container:
        yield from (
            _list_rows(scanner)
            if opening == "["
            else _wrapped_rows(scanner, layouts if transposes else None)
        )
    while scanner.peek():
        position = f"line {scanner.line}"
        yield from (Row(cells, position) for cells in _cells(scanner.value()))


def _transposed(value: Any, layouts: Layouts) -> list[dict[str, Any]]:
    """Return the rows of an object of columns, or of another of pandas' orientations."""
    match value:
        case {"columns": [*names], "data": [[*_], *_] as rows} if all(
            isinstance(n, str) for n in names
        ):
            return [dict(zip(names, items_of(row), strict=False)) for row in rows]
        case dict() if value and all(
            isinstance(v, dict) and not is_message(v) for v in value.values()
        ):
            if not layouts.of_row(value) and all(map(layouts.of_row, value.values())):
                return list(value.values())
            index = next(iter(value.values())).keys()
            if all(column.keys() == index for column in value.values()):
                return [{name: column[key] for name, column in value.items()} for key in index]
        case dict() if len(value) > 1 and all(_is_list_of_rows(v, layouts) for v in value.values()):
            if layouts.of_row(value) and len(set(map(len, value.values()))) == 1:
                return [
                    dict(zip(value, row, strict=True)) for row in zip(*value.values(), strict=True)
                ]
    return []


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


def _wrapped_rows(scanner: Scanner, layouts: Layouts | None) -> Iterator[Row]:
    """With `layouts`, refuse an object of columns that was too large to transpose."""
    columns: list[str] = []
    has_lists = False
    for _ in scanner.entries("{", "}"):
        key = str(scanner.value())
        scanner.expect(":")
        if scanner.peek() == "[":
            has_lists = True
            yield from _list_rows(scanner, key)
        elif isinstance(scanner.value(), dict) and len(columns) < _COLUMNS_MAX:
            columns.append(key)
    if layouts and not has_lists and layouts.of_header(tuple(columns)):
        raise UnreadableError(
            'is too large for an object of columns: save it with `orient="records"`'
        )


def _list_rows(scanner: Scanner, key: str = "") -> Iterator[Row]:
    # Under another key, strings may be metadata such as tags.
    column = "text" if key in ("", "data") or split_named(key) else key
    for number in scanner.entries("[", "]"):
        position = f"line {scanner.line}, item {number}"
        yield from (Row(cells, position, key) for cells in _cells(scanner.value(), column))


def _cells(value: Any, text_column: str = "text") -> Iterator[dict[str, Any]]:
    match value:
        case {"paragraphs": [{"qas": _}, *_] as paragraphs}:  # an article of the original SQuAD
            for paragraph in map(_object, paragraphs):
                for question in map(_object, items_of(paragraph.get("qas"))):
                    yield {"context": paragraph.get("context"), **question}
        case str():
            yield {text_column: value}
        case list():
            yield {"messages": value}
        case _:
            yield _object(value)


def _object(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
