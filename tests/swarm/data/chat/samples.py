"""Seeded random conversations with awkward texts."""

from __future__ import annotations

import json
from dataclasses import replace
from random import Random

from murmura.swarm.data.examples.example import Conversation, Message, ToolCall

KINDS = ("plain", "system", "multi-turn", "reasoning", "tools", "parallel", "mixed")
_EDGES = ("", "", " ", "\n", "\n\n ", "\t", "é日本", '"{0}\\', "{{ x }}", "</s>")


def sample(kind: str, seed: int) -> Conversation:
    """Return a conversation in which every text contains a unique word, `w` and nine digits."""
    rng = Random(seed)
    with_tools = kind in ("tools", "parallel", "mixed")

    def word() -> str:
        return f"w{rng.randrange(10**9):09}"

    def text() -> str:
        return rng.choice(_EDGES) + word() + rng.choice(_EDGES)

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
                ToolCall(word(), json.dumps({"x": text()}, indent=1), word()[1:])
                for _ in range(2 if kind == "parallel" else 1)
            )
            messages.append(answer(rng.choice(["", text()]) if kind == "mixed" else "", calls))
            messages += [Message("tool", text(), tool_call_id=call.id) for call in calls]
        messages.append(answer(text()))
    tools = tuple(
        json.dumps({"type": "function", "function": {"name": word(), "description": text()}})
        for _ in range(rng.randint(0, 2) if with_tools else 0)
    )
    return Conversation((*messages[:-1], replace(messages[-1], masked=False)), tools)
