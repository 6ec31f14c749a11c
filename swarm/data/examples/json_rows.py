"""Rows of JSONL, a JSON list, or an object that wraps lists, told apart by content."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TextIO

from murmura.swarm.data.errors import UnreadableError
from murmura.swarm.data.examples.json_scanner import Scanner
from murmura.swarm.data.examples.layout import Layouts
from murmura.swarm.data.examples.messages import is_message
from murmura.swarm.data.examples.row import Row, items_of
from murmura.swarm.data.examples.splits import split_named


def json_rows(stream: TextIO, layouts: Layouts) -> Iterator[Row]:
    """Yield the rows of a seekable stream. Raises UnreadableError."""
    is_container = _is_container(Scanner(stream), layouts)
    stream.seek(0)
    scanner = Scanner(stream)
    if is_container:
        yield from _list_rows(scanner) if scanner.peek() == "[" else _wrapped_rows(scanner)
    while scanner.peek():
        position = f"line {scanner.line}"
        yield from (Row(cells, position) for cells in _cells(scanner.value()))


def _is_container(scanner: Scanner, layouts: Layouts) -> bool:
    """Tell whether the first value holds the rows, instead of being the first of them."""
    opening = scanner.peek()
    try:
        value = scanner.value()
    except UnreadableError:
        return opening in ("[", "{")  # too large for a row; a syntax error will recur
    if scanner.peek():
        return False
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


def _wrapped_rows(scanner: Scanner) -> Iterator[Row]:
    for _ in scanner.entries("{", "}"):
        key = str(scanner.value())
        scanner.expect(":")
        if scanner.peek() == "[":
            yield from _list_rows(scanner, key)
        else:
            scanner.value()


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
