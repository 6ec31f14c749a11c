"""Seeded random conversations with awkward texts."""

from __future__ import annotations

import json
from dataclasses import replace
from random import Random
from typing import Any

from murmura.swarm.inputs.data.examples.example import Conversation, Message, ToolCall

KINDS = ("plain", "system", "multi-turn", "reasoning", "tools", "parallel", "mixed")
_EDGES = ("", "", " ", "\n", "\n\n ", "\t", "é日本", '"{0}\\', "{{ x }}", "</s>")
_VALUES = (7, 1.5, True, None, "7", "", ["a", 1, None], {"b": False, "A": {"é": []}})
_OBJECT = {
    "type": "object",
    "properties": {"z": {"type": "number"}, "y": {"type": "string"}},
    "required": ["z"],
}
_SCHEMAS = (
    {"type": "string", "description": "A place"},
    {"type": "string", "enum": ["C", "F"], "default": "C"},
    {"type": "integer", "description": "Days", "default": 3, "minimum": 1},
    {"type": "boolean", "nullable": True},
    {"type": "array", "items": {"type": "string"}},
    {"type": "array", "items": _OBJECT, "description": "Stops"},
    {"type": ["string", "null"]},
    {"anyOf": [{"type": "string"}, {"type": "null"}]},
    {"type": "object"},
    _OBJECT,
)


def sample(kind: str, seed: int, *, padded: bool = True) -> Conversation:
    """Return a conversation in which every text contains a unique word, `w` and nine digits.

    Unless `padded`, no text starts or ends with whitespace.
    """
    edges = _EDGES if padded else [edge for edge in _EDGES if not edge.isspace()]
    rng = Random(seed)
    with_tools = kind in ("tools", "parallel", "mixed")

    def word() -> str:
        return f"w{rng.randrange(10**9):09}"

    def text() -> str:
        return rng.choice(edges) + word() + rng.choice(edges)

    def arguments() -> dict[str, Any]:
        others = rng.sample(_VALUES, rng.randint(0, 3))
        return dict(zip(("x", "B", "a"), others, strict=False)) | (
            {"y": text()} if rng.random() < 0.8 else {}
        )

    def function() -> dict[str, Any]:
        properties = dict(zip(("x", "B", "a"), rng.sample(_SCHEMAS, 3), strict=True))
        schema = {"type": "object", "properties": properties, "required": ["x"]}
        return {"name": word(), "description": text()} | rng.choice(
            [{}, *[{"parameters": schema}] * 3]
        )

    def answer(content: str, calls: tuple[ToolCall, ...] = ()) -> Message:
        message = Message("assistant", content, masked=rng.random() < 0.2, tool_calls=calls)
        if kind not in ("reasoning", "mixed"):
            return message
        inline = replace(message, content=f"<think>{text()}</think>{content}")
        return rng.choice([message, inline, replace(message, reasoning=text())])

    messages = []
    if kind == "system" or (kind != "plain" and rng.random() < 0.5):
        messages.append(Message("system", text()))
    for _ in range(1 if kind in ("plain", "system") else rng.randint(2, 3)):
        messages.append(Message("user", text()))
        for _ in range(rng.randint(1, 2) if with_tools else 0):
            calls = tuple(
                ToolCall(word(), json.dumps(arguments(), indent=1), word()[1:])
                for _ in range(2 if kind == "parallel" else 1)
            )
            messages.append(answer(rng.choice(["", text()]) if kind == "mixed" else "", calls))
            messages += [Message("tool", text(), tool_call_id=call.id) for call in calls]
        messages.append(answer(text()))
    tools = tuple(
        json.dumps({"type": "function", "function": function()})
        for _ in range(rng.randint(0, 2) if with_tools else 0)
    )
    return Conversation((*messages[:-1], replace(messages[-1], masked=False)), tools)
