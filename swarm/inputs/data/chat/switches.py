"""Detect everything in a chat format except its separators, by probing the template."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Final, Literal, TypeVar

from murmura.protocols.run.chat import CallField, ChatFormat, ResultField, ToolFormat, Trimmed
from murmura.swarm.inputs.data.chat.adapt import END_THINK, ID_LENGTH, THINK
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.notations import gemma_value
from murmura.swarm.inputs.data.chat.probes import (
    ANSWER,
    CALL,
    CALL_VALUE,
    CALLING,
    REASONED,
    RESULT,
    SYSTEM,
    TOOL,
    TOOL_NAME,
    USER,
)
from murmura.swarm.inputs.data.chat.template import Template
from murmura.swarm.inputs.data.chat.tools import definition_text
from murmura.swarm.inputs.data.examples.example import Message

T = TypeVar("T")
_NOTATIONS: Final = ("json", "function", "gemma", "typescript", "xml")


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
    stop, is_last_only = _stops(template, _after(ANSWER, single), _after(ANSWER, history))
    reasoning = _reasoning(template, suffix)
    spaced = replace(REASONED, content=f"\n{ANSWER.content}")
    return ChatFormat(
        stop=stop,
        stop_last_only=is_last_only,
        keep_newlines=reasoning in ("kept", "last_turn")
        and _text(template, USER, spaced) not in ("", reasoned),
        prompt_suffix=suffix,
        system=_system(template),
        reasoning=reasoning,
        empty_reasoning=reasoned != single and reasoned.replace(REASONED.reasoning, "") == single,
        trim=trim,
        trim_jointly="user" in trim and indented.content in _text(template, SYSTEM, indented),
    )


def detect_tools(template: Template, chat: ChatFormat) -> ToolFormat:
    """Return how the template appears to write tools. The caller verifies it."""
    offer = _text(template, SYSTEM, USER, ANSWER, USER, tools=(TOOL,))
    call = _after(USER, _text(template, USER, CALLING))
    answered = _text(template, USER, CALLING, RESULT)
    other_id = _text(template, USER, CALLING, replace(RESULT, tool_call_id=CALL.id.upper()))
    call_fields: dict[CallField, str] = {"name": CALL.name, "arguments": CALL_VALUE}
    if CALL.id in call:
        call_fields["call_id"] = CALL.id
    result = answered.rpartition(CALL_VALUE)[2]
    result_fields: dict[ResultField, str] = {"result": RESULT.content}
    if CALL.id.upper() in other_id:
        result = other_id
        result_fields["result_id"] = CALL.id.upper()
    elif answered.count(CALL.name) > call.count(CALL.name) and CALL.name in result:
        result_fields["result_name"] = CALL.name
    two_lines = replace(RESULT, content=f"{RESULT.content}\n{RESULT.content}")
    long_id = replace(CALLING, tool_calls=(replace(CALL, id=CALL.id * 2),))
    null = replace(CALLING, tool_calls=(replace(CALL, arguments='{"x": null}'),))
    arguments = _arguments(call)
    style = ToolFormat(
        position=_position(chat, offer),
        call=_in_order(call_fields, call),
        result=_in_order(result_fields, result),
        quote_results=json.dumps(two_lines.content) in _text(template, USER, CALLING, two_lines),
        id_length=0 if _text(template, USER, long_id) else ID_LENGTH,
        arguments=arguments,
        python_values=arguments != "json" and "None" in _after(USER, _text(template, USER, null)),
        stop=_call_stop(template, chat, call, answered),
        prompt_suffix=_result_suffix(template, chat),
        empty_reasoning=chat.reasoning == "last_turn" and _has_empty_block(template),
    )
    candidates = (
        replace(style, definitions=notation, indent=indent)
        for notation in _NOTATIONS
        for indent in (0, 2, 4)
    )
    return next((each for each in candidates if definition_text(each, TOOL) in offer), style)


def _position(chat: ChatFormat, offer: str) -> Literal["start", "before_system", "last_question"]:
    if TOOL_NAME in _after(ANSWER, offer):
        return "last_question"
    precedes = chat.system == "start" and 0 <= offer.find(TOOL_NAME) < offer.find(SYSTEM.content)
    return "before_system" if precedes else "start"


def _arguments(call: str) -> Literal["json", "gemma", "pairs"]:
    if gemma_value(json.loads(CALL.arguments)) in call:
        return "gemma"
    return "json" if CALL.arguments in call else "pairs"


def _call_stop(template: Template, chat: ChatFormat, call: str, answered: str) -> str:
    """Return the token that ends a message with calls, unless it is that of answers."""
    ending = call.rpartition(CALL_VALUE)[2]
    if template.is_open_ended:
        following = answered.rpartition(CALL_VALUE)[2].removeprefix(ending)
        found = _special_tokens(template, following)[:1]
    else:
        found = [] if chat.stop in ending else _special_tokens(template, ending)[-1:]
    return "".join(token for token in found if token != chat.stop)


def _result_suffix(template: Template, chat: ChatFormat) -> str | None:
    """Return the end of the prompt after a result, if it differs from that after a question."""
    try:
        prompt = template.write((USER, CALLING, RESULT), prompt=True)
        history = template.write((USER, CALLING, RESULT, ANSWER, USER), prompt=True)
    except UnsupportedError:
        return None
    prompt = _after(RESULT, prompt)
    history = _after(RESULT, history)
    suffix = prompt.removeprefix(_common_prefix(prompt, history))
    return None if suffix == chat.prompt_suffix else suffix


def _has_empty_block(template: Template) -> bool:
    """Tell whether a call without reasoning has a block while its turn lasts."""
    thinking = _text(template, USER, replace(CALLING, reasoning=REASONED.reasoning), RESULT)
    plain = _text(template, USER, CALLING, RESULT)
    return thinking != plain and thinking.replace(REASONED.reasoning, "") == plain


def _stops(template: Template, last: str, earlier: str) -> tuple[str, bool]:
    """Choose the token that ends an answer, given the texts after the last and an earlier one.

    It is EOS, or else the first special token. Also tell whether only the last answer has it.
    """
    eos = template.tokenizer.eos_token
    for ending, is_last_only in ((_common_prefix(last, earlier), False), (last, True)):
        if found := [eos] if eos and eos in ending else _special_tokens(template, ending):
            return str(found[0]), is_last_only
    if not last and (found := _special_tokens(template, earlier)) and earlier.startswith(found[0]):
        return found[0], False
    raise UnsupportedError(
        "no special token ends its answers, so the model could not learn to stop"
    )


def _special_tokens(template: Template, text: str) -> list[str]:
    """Return those in a text, in order."""
    tokens = template.tokenizer.added_tokens_decoder.values()
    found = [str(token) for token in tokens if token.special and str(token) in text]
    return sorted(found, key=lambda token: (text.index(token), -len(token)))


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
