"""Parse messages and tools as OpenAI, ShareGPT and hh-rlhf write them. Raises RowError."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from murmura.swarm.inputs.data.examples.example import Message, Role, ToolCall
from murmura.swarm.inputs.data.examples.row import RowError, is_false, items_of, structured, text_of

NOT_TEXT: Final = "image or other non-text content"
_CALL_ROLES: Final = ("function_call", "tool_call")
_ROLES: Final[Mapping[str, Role]] = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "model", "bot", *_CALL_ROLES), "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "function_response", "ipython"), "tool"),
}
CONTENT_KEYS: Final = ("content", "value", "text", "parts")
_SPEAKER: Final = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant): ?")


def is_message(value: Any) -> bool:
    """Tell whether this has the keys of a message."""
    return (
        isinstance(value, dict)
        and ("role" in value or "from" in value)
        and any(key in value for key in (*CONTENT_KEYS, "tool_calls", "function_call"))
    )


def messages_in(cell: Any, note: Callable[[str], None]) -> list[Message]:
    """Return a cell's messages, or none if it holds something else. `note` is told of changes."""
    value = structured(cell)
    if is_message(value) and all(isinstance(column, list) for column in value.values()):
        # Older versions of `datasets` store a list of structs as a struct of lists.
        value = [dict(zip(value, row, strict=True)) for row in zip(*value.values(), strict=True)]
    items = value if isinstance(value, list) else [value]
    return [_message(item, note) for item in items] if any(map(is_message, items)) else []


def transcript_in(cell: Any) -> list[Message]:
    """Return the turns of a `Human: ... Assistant: ...` transcript, or none if it is not one."""
    if not isinstance(cell, str) or not _SPEAKER.match(cell):
        return []
    parts = _SPEAKER.split(cell)
    return [
        Message(_ROLES[speaker.lower()], text)
        for speaker, text in zip(parts[1::2], parts[2::2], strict=True)
    ]


def tools_in(cell: Any) -> tuple[str, ...]:
    """Return tool definitions as JSON in OpenAI's format."""
    functions = (_function(structured(tool), "definition") for tool in items_of(cell))
    return tuple(text_of({"type": "function", "function": function}) for function in functions)


def with_one_system(messages: Sequence[Message]) -> tuple[Message, ...]:
    """Merge the distinct system messages into one at the start, or into none if they are blank."""
    texts = dict.fromkeys(m.content for m in messages if m.role == "system" and m.content.strip())
    system = [Message("system", "\n\n".join(texts))] if texts else []
    return (*system, *(message for message in messages if message.role != "system"))


def _first(item: Mapping[str, Any], *keys: str) -> Any:
    return next((item[key] for key in keys if item.get(key) not in (None, "", [])), None)


def _message(item: Any, note: Callable[[str], None]) -> Message:
    if not isinstance(item, dict):
        raise RowError("malformed message")
    speaker = text_of(_first(item, "role", "from")).strip().lower()
    if speaker not in _ROLES:
        raise RowError("unknown role")
    if _first(item, "images", "audio"):
        raise RowError(NOT_TEXT)
    role = _ROLES[speaker]
    body = next((item[key] for key in CONTENT_KEYS if item.get(key) is not None), None)
    if role == "tool":
        return Message(role, _result(body), tool_call_id=text_of(item.get("tool_call_id")))
    calls = _first(item, "tool_calls", "function_call")
    if speaker in _CALL_ROLES:
        calls = body
        body = None
    content, thinking = _content(body)
    if role != "assistant":
        return Message(role, content)
    weight = _first(item, "weight", "train", "loss")
    if isinstance(weight, int | float) and weight not in (0, 1):
        if weight < 0:
            raise RowError("negative weight")
        note("weight treated as 1")
    return Message(
        role,
        content or text_of(item.get("refusal")),
        masked=is_false(weight),
        reasoning=text_of(_first(item, "reasoning_content", "reasoning", "thinking")) or thinking,
        tool_calls=tuple(call_in(structured(call)) for call in items_of(calls)),
    )


def _content(body: Any) -> tuple[str, str]:
    """Return the text and the reasoning of a value or a list of content parts."""
    if not isinstance(body, list):
        return text_of(body), ""
    content = thinking = ""
    for part in body:
        match part:
            case {"type": "thinking" | "reasoning"}:
                thinking += text_of(_first(part, "thinking", "text"))
            case {"type": str(kind)} if not kind.endswith("text"):
                raise RowError(NOT_TEXT)
            case str(text) | {"text": str(text)}:
                content += text
            case _:
                raise RowError(NOT_TEXT)
    return content, thinking


def _result(body: Any) -> str:
    """Return a tool's result, in which a list is either content parts or data."""
    match body:
        case [{"type": "text" | "image" | "image_url"}, *_]:
            return _content(body)[0]
    return text_of(body)


def _function(item: Any, what: str) -> dict[str, Any]:
    function = (item.get("function") or item) if isinstance(item, dict) else None
    if not isinstance(function, dict) or not function.get("name"):
        raise RowError(f"malformed tool {what}")
    return {key: value for key, value in function.items() if key != "type"}


def call_in(item: Any) -> ToolCall:
    """Return a call in OpenAI's form, or one that is only a name and arguments."""
    function = _function(item, "call")
    arguments = structured(_first(function, "arguments", "parameters", "args") or {})
    if not isinstance(arguments, dict):
        raise RowError("tool arguments that are not a JSON object")
    return ToolCall(text_of(function["name"]), text_of(arguments), text_of(item.get("id")))
