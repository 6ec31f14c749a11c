"""The syntaxes in which models write tool calls. `transformers` parses them.

A model's own `response_template` is not used: its regular expressions may have come from a peer.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from murmura.swarm.inputs.data.examples.example import ToolCall
from murmura.swarm.inputs.data.examples.messages import call_in
from murmura.swarm.inputs.data.examples.row import RowError
from murmura.swarm.inputs.inference.argument_types import argument_types, lossless_types

_NAME: Final = r"(?P<name>[\w.-]{1,256})"
_NAMED: Final = {"name": "{name}", "arguments": "{content}"}


@dataclass(frozen=True, slots=True)
class CallSyntax:
    openers: tuple[str, ...]
    """The texts with which the first call of a message can start."""
    field: dict[str, Any]
    """A field of a response template, which yields a function's name and arguments."""
    markup: str = ""
    """Has the other special tokens that the field refers to."""

    def parse(self, text: str, tools: Sequence[str]) -> tuple[str, tuple[ToolCall, ...]]:
        """Return the text around the calls, and the calls.

        If one is malformed or names no offered tool, all of the text is returned instead.
        """
        functions = (json.loads(tool)["function"] for tool in tools)
        offered = {function["name"]: function.get("parameters") for function in functions}
        try:
            _, untyped = self._read(text, [])
            if not untyped or any(call.name not in offered for call in untyped):
                return text, ()
            rest, calls = self._read(text, _flat_tools(untyped, offered))
            for call in calls:  # Python's JSON has NaN and lone surrogates, which clients reject
                json.dumps(json.loads(call.arguments), allow_nan=False, ensure_ascii=False).encode()
        except (ValueError, KeyError, RecursionError, OverflowError, RowError):
            return text, ()
        return rest, calls

    def _read(self, text: str, tools: list[Any]) -> tuple[str, tuple[ToolCall, ...]]:
        from transformers.utils.chat_parsing import parse_response

        function = self.field.get("transform", "{content}")
        fields = {
            "calls": self.field | {"repeats": True, "transform": {"function": function}},
            "rest": {"repeats": True, "join": " "},
        }
        found = parse_response(
            text, {"start_anchor": "\0", "fields": fields}, prefix="", tools=tools
        )
        calls = tuple(call_in(each) for item in found["calls"] for each in _functions(item))
        return found.get("rest", "").strip(), calls


def _flat_tools(calls: Sequence[ToolCall], offered: dict[str, Any]) -> list[Any]:
    """List the types of the calls' arguments, because the library reads only part of JSON Schema."""
    properties: dict[str, dict[str, Any]] = {call.name: {} for call in calls}
    for call in calls:
        for key, value in json.loads(call.arguments).items():
            schema = properties[call.name].setdefault(
                key, {"type": argument_types(offered[call.name], key)}
            )
            schema["type"] = lossless_types(schema["type"], value)
    return [
        {"type": "function", "function": {"name": name, "parameters": {"properties": typed}}}
        for name, typed in properties.items()
    ]


def _functions(item: dict[str, Any]) -> list[Any]:
    return item["function"] if isinstance(item["function"], list) else [item["function"]]


def _json(opener: str, closer: str, **options: Any) -> dict[str, Any]:
    named = {"transform": _NAMED} if _NAME in opener else {}
    return {"open_pattern": opener, "close_pattern": closer, "content": "json"} | named | options


def _tags(opener: str, closer: str, argument: str) -> dict[str, Any]:
    """Values are raw text, so they get their types from the tool's schema."""
    return _json(opener, closer, content="xml-inline", content_args={"tag_pattern": argument})


SYNTAXES: Final = (
    # Qwen 2.5 and 3, Hermes
    CallSyntax(("<tool_call>",), _json("<tool_call>", "</tool_call>"), "</tool_call>"),
    # Qwen 3.5, Qwen3-Coder, Nemotron
    CallSyntax(
        ("<tool_call>",),
        _tags(
            rf"<tool_call>\s*<function={_NAME}>",
            r"</function>\s*</tool_call>",
            r"<parameter=(?P<key>[^<>]{1,256})>\n?(?P<value>.*?)\n?</parameter>",
        ),
        "</tool_call>",
    ),
    # GLM
    CallSyntax(
        ("<tool_call>",),
        _tags(
            f"<tool_call>{_NAME}",
            "</tool_call>",
            r"<arg_key>(?P<key>[^<>]{1,256})</arg_key>\s*<arg_value>(?P<value>.*?)</arg_value>",
        ),
        "</tool_call><arg_key></arg_key><arg_value></arg_value>",
    ),
    # Gemma 4
    CallSyntax(
        ("<|tool_call>",),
        _json(
            rf"<\|tool_call>call:{_NAME}",
            r"<tool_call\|>",
            content_args={"unquoted_keys": True, "string_delims": [['<|"|>'] * 2]},
        ),
        '<tool_call|><|"|>',
    ),
    # gpt-oss, which names the function before or after the channel
    CallSyntax(
        ("to=functions.", "<|channel|>commentary to=", "<|channel|>analysis to="),
        _json(
            rf"(?:<\|channel\|>\w+ )?to=functions\.{_NAME}[^{{]{{0,80}}<\|message\|>",
            r"<\|call\|>",
        ),
        "<|message|><|constrain|><|call|>",
    ),
    # Mistral, with each call named or all in one list
    CallSyntax(
        ("[TOOL_CALLS]",),
        _json(rf"\[TOOL_CALLS\]{_NAME}(?:\[CALL_ID\]\w*)?\[ARGS\]", r"(?=\[TOOL_CALLS\])"),
        "[CALL_ID][ARGS]",
    ),
    CallSyntax(("[TOOL_CALLS]",), _json(r"\[TOOL_CALLS\]", r"\Z")),
    # LFM 2
    CallSyntax(
        ("<|tool_call_start|>",),
        _json(r"<\|tool_call_start\|>", r"<\|tool_call_end\|>", content="python-call-list"),
        "<|tool_call_end|>",
    ),
    # `swarm.inputs.data.chat.plain`
    CallSyntax(("Call: ",), _json(f"Call: {_NAME} ", r"(?= Call: [\w.-]+ \{)")),
    # Llama 3, which has no marker
    CallSyntax(('{"name"', '{"type": "function"'), _json(r'(?=\{"(?:name|type)")', r"\Z")),
)
