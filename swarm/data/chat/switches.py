"""Detect everything in a chat format except its separators, by probing the template."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Literal, TypeVar

from murmura.protocols.run.chat import CallField, ChatFormat, ResultField, ToolFormat, Trimmed
from murmura.swarm.data.chat.adapt import END_THINK, ID_LENGTH, THINK
from murmura.swarm.data.chat.errors import UnsupportedError
from murmura.swarm.data.chat.probes import (
    ANSWER,
    CALL,
    CALLING,
    REASONED,
    RESULT,
    SYSTEM,
    TOOL,
    TOOL_NAME,
    USER,
)
from murmura.swarm.data.chat.template import Template
from murmura.swarm.data.examples.example import Message

T = TypeVar("T")


def detect_switches(template: Template) -> ChatFormat:
    """Return a format without separators or tools. Raises UnsupportedError."""
    prompt = template.write((USER,), prompt=True)
    single = template.write((USER, ANSWER))
    history = template.write((USER, ANSWER, USER), prompt=True)
    if USER.content not in prompt or ANSWER.content not in single:
        raise UnsupportedError("it omits the text of messages")
    reasoned = _text(template, USER, REASONED)
    suffix = prompt.removeprefix(_common_prefix(prompt, history))
    trim = _trimmed(template)
    indented = replace(USER, content=f"\t{USER.content}")
    return ChatFormat(
        stop=_stop(template, _common_prefix(_after(ANSWER, single), _after(ANSWER, history))),
        prompt_suffix=suffix,
        system=_system(template),
        reasoning=_reasoning(template, suffix),
        empty_reasoning=reasoned != single and reasoned.replace(REASONED.reasoning, "") == single,
        trim=trim,
        trim_jointly="user" in trim and indented.content in _text(template, SYSTEM, indented),
    )


def detect_tools(template: Template) -> ToolFormat:
    """Return how the template appears to write tools. The caller verifies it."""
    offer = _text(template, USER, ANSWER, USER, tools=(TOOL,))
    indents = (n for n in (2, 4) if json.dumps(json.loads(TOOL), indent=n) in offer)
    call = _text(template, USER, CALLING)
    result = _text(template, USER, CALLING, replace(RESULT, tool_call_id=CALL.id.upper()))
    call_fields: dict[CallField, str] = {"name": CALL.name, "arguments": CALL.arguments}
    result_fields: dict[ResultField, str] = {"result": RESULT.content}
    if CALL.id in call:
        call_fields["call_id"] = CALL.id
    if CALL.id.upper() in result:
        result_fields["result_id"] = CALL.id.upper()
    two_lines = replace(RESULT, content=f"{RESULT.content}\n{RESULT.content}")
    long_id = replace(CALLING, tool_calls=(replace(CALL, id=CALL.id * 2),))
    return ToolFormat(
        position="last_question" if TOOL_NAME in _after(ANSWER, offer) else "start",
        indent=next(indents, 0),
        call=_in_order(call_fields, call),
        result=_in_order(result_fields, result),
        quote_results=json.dumps(two_lines.content) in _text(template, USER, CALLING, two_lines),
        id_length=0 if _text(template, USER, long_id) else ID_LENGTH,
    )


def _stop(template: Template, ending: str) -> str:
    """Choose the token that ends a turn: EOS, or else the first special token after the answer."""
    eos = template.tokenizer.eos_token
    if eos and eos in ending:
        return str(eos)
    tokens = template.tokenizer.added_tokens_decoder.values()
    found = [str(token) for token in tokens if token.special and str(token) in ending]
    if not found:
        raise UnsupportedError(
            "no special token ends all of its answers, so the model could not learn to stop"
        )
    return min(found, key=lambda token: (ending.index(token), -len(token)))


def _system(template: Template) -> Literal["start", "first_question", "last_question"]:
    text = _text(template, SYSTEM, USER, ANSWER, USER)
    if SYSTEM.content not in text:
        return "first_question"
    return "last_question" if SYSTEM.content in _after(ANSWER, text) else "start"


def _reasoning(
    template: Template, suffix: str
) -> Literal["inline", "kept", "last_turn", "dropped"]:
    thought = REASONED.reasoning
    if thought in _text(template, USER, REASONED, USER):
        return "kept"
    if thought in _text(template, USER, REASONED):
        return "last_turn"
    inline = replace(ANSWER, content=THINK + thought + END_THINK + ANSWER.content)
    if THINK in suffix or thought not in _text(template, USER, inline):
        return "dropped"
    return "inline"


def _trimmed(template: Template) -> tuple[Trimmed, ...]:
    """Find the texts that the template strips of surrounding whitespace."""
    probes: dict[Trimmed, tuple[str, tuple[Message, ...]]] = {
        "system": (SYSTEM.content, (_padded(SYSTEM), USER)),
        "user": (USER.content, (_padded(USER),)),
        "reasoning": (REASONED.reasoning, (USER, _padded(REASONED))),
        "answer": (ANSWER.content, (USER, _padded(ANSWER))),
        "result": (RESULT.content, (USER, CALLING, _padded(RESULT))),
    }
    return tuple(
        kind
        for kind, (marker, messages) in probes.items()
        if marker in (text := _text(template, *messages)) and _pad(marker) not in text
    )


def _pad(text: str) -> str:
    return text and f"   {text}   "


def _padded(message: Message) -> Message:
    return replace(message, content=_pad(message.content), reasoning=_pad(message.reasoning))


def _text(template: Template, *messages: Message, tools: tuple[str, ...] = ()) -> str:
    """Return the template's text, or an empty one if it rejects the messages."""
    try:
        return template.write(messages, tools)
    except UnsupportedError:
        return ""


def _after(message: Message, text: str) -> str:
    return text.partition(message.content)[2]


def _common_prefix(first: str, second: str) -> str:
    differing = (at for at, character in enumerate(first) if not second.startswith(character, at))
    return first[: next(differing, None)]


def _in_order(markers: dict[T, str], text: str) -> tuple[T, ...]:
    return tuple(sorted(markers, key=lambda kind: text.find(markers[kind])))
