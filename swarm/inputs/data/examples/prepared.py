"""The prepared file: a run's examples as canonical JSONL, which is hashed and sent to peers."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator
from typing import Any, BinaryIO, Final

from murmura.protocols.schema import decode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import TEXT_MAX, Conversation, Passage, Record
from murmura.swarm.inputs.data.examples.passages import PASSAGE_MAX

LINE_BYTES_MAX: Final = TEXT_MAX


def line_of(record: Record) -> bytes:
    """Return the record's line, with its line feed and without its source."""
    data = _fields(record.example) | ({"validation": True} if record.validation else {})
    text = json.dumps(
        data, default=_fields, ensure_ascii=False, separators=(",", ":"), sort_keys=True
    )
    return text.encode() + b"\n"


def _fields(value: Any) -> dict[str, Any]:
    """Omit defaults, so that adding a field changes no existing hash."""
    return {
        field.name: item
        for field in dataclasses.fields(value)
        if (item := getattr(value, field.name)) != field.default
    }


def read_prepared(file: BinaryIO) -> Iterator[Record]:
    """Yield the records of an untrusted file. Raises DataError."""
    unfinished: Record | None = None
    for number, line in enumerate(iter(lambda: file.readline(LINE_BYTES_MAX + 1), b""), 1):
        source = f"prepared examples, line {number}"
        try:
            record = parse_line(line, source)
            if line_of(record) != line:
                raise ValueError("not in canonical form")
        except (ValueError, RecursionError) as error:
            raise DataError(f"{source}: {error}") from error
        passage = record.example if isinstance(record.example, Passage) else None
        if unfinished and not (passage and record.validation == unfinished.validation):
            break
        unfinished = record if passage and passage.continues else None
        yield record
    if unfinished:
        raise DataError(f"{unfinished.source}: the rest of the document is missing")


def parse_line(line: bytes, source: str = "") -> Record:
    """Return a line's record. Raises ValueError if it violates a limit or an invariant."""
    if len(line) > LINE_BYTES_MAX:
        raise ValueError(f"more than {LINE_BYTES_MAX >> 20} MiB")
    if not line.endswith(b"\n"):
        raise ValueError("truncated")
    data = _object(line.decode(), "the line")
    validation = decode(bool, data.pop("validation", False), "validation")
    if "text" in data:
        passage = decode(Passage, data)
        if not 0 < len(passage.text) <= PASSAGE_MAX:
            raise ValueError(f"a passage must have 1 to {PASSAGE_MAX} characters")
        return Record(passage, validation, source)
    conversation = decode(Conversation, data)
    for side in conversation.sides:
        _check(side)
    return Record(conversation, validation, source)


def _check(conversation: Conversation) -> None:
    messages = conversation.messages
    if not messages or messages[-1].role != "assistant" or messages[-1].masked:
        raise ValueError("the last message must be a learned assistant message")
    if any(message.role == "system" for message in messages[1:]):
        raise ValueError("a system message must come first")
    for message in messages:
        assistant_only = message.masked or message.reasoning or message.tool_calls
        if (assistant_only and message.role != "assistant") or (
            message.tool_call_id and message.role != "tool"
        ):
            raise ValueError(f"a message with role {message.role} has another role's fields")
        for call in message.tool_calls:
            _embedded_object(call.arguments, "tool arguments")
    for tool in conversation.tools:
        _embedded_object(tool, "a tool")


def _embedded_object(text: str, what: str) -> None:
    # Encoding rejects escaped lone surrogates, which tokenizers cannot take.
    json.dumps(_object(text, what), ensure_ascii=False).encode()


def _object(text: str, what: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError:
        value = None
    if not isinstance(value, dict):
        raise ValueError(f"{what} must be a JSON object")
    return value
