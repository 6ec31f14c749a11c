"""The texts of tool definitions, calls and results in a format. Raises UnsupportedError."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from murmura.protocols.run.chat import ToolFormat
from murmura.swarm.inputs.data.chat import notations
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.notations import json_text
from murmura.swarm.inputs.data.examples.example import ToolCall


def definition_text(style: ToolFormat, tool: str) -> str:
    with _checked():
        value = json.loads(tool)
        match style.definitions:
            case "json":
                return json_text(value, style.indent)
            case "function":
                return json_text(value["function"], style.indent)
            case "gemma":
                return notations.gemma_definition(value["function"])
            case "typescript":
                return notations.typescript_definition(value["function"])
            case "xml":
                return notations.xml_definition(value["function"])


def call_texts(style: ToolFormat, call: ToolCall) -> list[tuple[str, str]]:
    """Return the kinds and texts of a call's slots."""
    with _checked():
        texts = {
            "name": [("name", call.name)],
            "arguments": list(_arguments(style, json.loads(call.arguments))),
            "call_id": [("call_id", call.id)],
        }
    return [slot for kind in style.call for slot in texts[kind]]


def _arguments(style: ToolFormat, arguments: Any) -> Iterator[tuple[str, str]]:
    if style.arguments == "json":
        yield "arguments", json_text(arguments)
    elif style.arguments == "gemma":
        yield (
            "arguments",
            notations.gemma_value(arguments, null=str(None) if style.python_values else "null"),
        )
    else:
        for key, value in arguments.items():
            is_raw = isinstance(value, str) or (
                style.python_values and not isinstance(value, dict | list)
            )
            yield from (("key", key), ("value", str(value) if is_raw else json_text(value)))


@contextmanager
def _checked() -> Iterator[None]:
    try:
        yield
    except (json.JSONDecodeError, RecursionError) as error:
        raise UnsupportedError("a tool or a tool call is not valid JSON") from error
    except notations.MALFORMED as error:
        raise UnsupportedError(
            "a tool definition lacks a part that the chat template needs"
        ) from error
