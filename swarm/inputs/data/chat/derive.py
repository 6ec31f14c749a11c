"""Derive a chat format from a model's template.

The template writes conversations of placeholders, and the texts between them become the separators.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import Any

from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.inputs.data.chat import probes
from murmura.swarm.inputs.data.chat.adapt import (
    AFTER_REASONING,
    BEFORE_REASONING,
    END_THINK,
    adapt,
    merge_system,
)
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.slots import Slot, lay_out, separator_key
from murmura.swarm.inputs.data.chat.switches import detect_switches, detect_tools
from murmura.swarm.inputs.data.chat.template import Template
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Message


def derive_format(tokenizer: Any, conversations: Iterable[Conversation]) -> ChatFormat:
    """Return the format of a tokenizer's chat template. Raises DataError.

    The format covers tools only if a conversation uses them. If one has reasoning, a template whose
    thinking is off by default gets `enable_thinking`.
    """
    with_tools = with_reasoning = False
    for conversation in conversations:
        with_tools = with_tools or _uses_tools(conversation)
        with_reasoning = with_reasoning or any(map(_has_reasoning, conversation.messages))
        if with_tools and with_reasoning:
            break
    template = Template(tokenizer)
    try:
        if with_reasoning and _has_thinking_mode(template):
            with suppress(UnsupportedError):
                return _derive(Template(tokenizer, thinking=True), with_tools)
        return _derive(template, with_tools)
    except (UnsupportedError, SchemaError) as error:
        reason = str(error.__cause__ or error)[:200]
        raise DataError(f"the model's chat template cannot be used: {reason}") from error


def mismatch(tokenizer: Any, chat: ChatFormat, conversation: Conversation) -> str:
    """Return why `render` fails or disagrees with the template, or "" if they agree."""
    try:
        Template(tokenizer, chat.date, thinking=chat.thinking).check(chat, conversation)
    except UnsupportedError as error:
        return str(error)
    return ""


def _uses_tools(conversation: Conversation) -> bool:
    return bool(conversation.tools) or any(
        message.tool_calls or message.role == "tool" for message in conversation.messages
    )


def _has_reasoning(message: Message) -> bool:
    has_block = message.role == "assistant" and END_THINK in message.content
    return bool(message.reasoning) or has_block


def _has_thinking_mode(template: Template) -> bool:
    thinking = Template(template.tokenizer, template.date, thinking=True)
    return thinking.write([probes.USER], prompt=True) != template.write([probes.USER], prompt=True)


def _derive(template: Template, with_tools: bool) -> ChatFormat:
    switches = detect_switches(template)
    try:
        chat = _basic_format(template, switches)
    except UnsupportedError:
        if not switches.prompt_suffix:
            raise
        chat = _basic_format(template, replace(switches, closed_suffix=True))
    chat = _extend(template, chat, probes.UNUSUAL_ORDERS)
    if with_tools:
        chat = _with_tools(template, chat)
    # Apply the bounds that peers will apply.
    return decode(ChatFormat, encode(replace(chat, date=template.date, thinking=template.thinking)))


def _basic_format(template: Template, chat: ChatFormat) -> ChatFormat:
    if chat.reasoning == "dropped":  # the template never shows a block, so use the usual one
        block = {"assistant-reasoning": BEFORE_REASONING, "reasoning-answer": AFTER_REASONING}
        chat = replace(chat, separators=block)
    # An empty reasoning slot can be located only after a filled one has shown its separators.
    for probe in (probes.REASONING, *probes.REQUIRED):
        chat = _learn(template, chat, probe)
    for probe in probes.REQUIRED:
        template.check(chat, probe)
    return chat


def _with_tools(template: Template, chat: ChatFormat) -> ChatFormat:
    """Add what can be matched of the template's support for tools."""
    extended = replace(chat, tools=detect_tools(template, chat))
    if chat.reasoning != "inline":  # as for answers, a filled reasoning slot comes first
        extended = _extend(template, extended, [probes.REASONED_CALL])
    try:
        for probe in (probes.TOOL_CALL, probes.TYPED_CALL):
            extended = _learn(template, extended, probe)
            template.check(extended, probe)
    except UnsupportedError:
        return chat
    return _extend(template, extended, probes.TOOL_VARIANTS)


def _extend(template: Template, chat: ChatFormat, optional: Iterable[Conversation]) -> ChatFormat:
    """Add the separators of each probe that the format then reproduces."""
    for probe in optional:
        with suppress(UnsupportedError):
            extended = _learn(template, chat, probe)
            template.check(extended, probe)
            chat = extended
    return chat


def _learn(template: Template, chat: ChatFormat, probe: Conversation) -> ChatFormat:
    """Add the separators from the prompt and the transcript of each answer in a probe."""
    messages = adapt(chat, probe.messages)
    for index, message in enumerate(messages):
        if message.role != "assistant":
            continue
        for prefix, prompt in ((messages[:index], True), (messages[: index + 1], False)):
            slots = lay_out(chat, prefix, probe.tools, "prompt" if prompt else "transcript")
            if not prompt:
                text = template.transcript(chat, prefix, probe.tools)
            elif prefix:
                text = template.write(merge_system(chat, prefix), probe.tools, prompt=True)
            else:
                text = _opening_prompt(template, chat)
            chat = replace(chat, separators=_read_separators(chat.separators, slots, text))
    return chat


def _opening_prompt(template: Template, chat: ChatFormat) -> str:
    """Infer the prompt of an answer that opens a conversation: templates need one message."""
    opening = template.write((probes.ANSWER, probes.USER)).partition(probes.ANSWER.content)[0]
    return opening.removesuffix(chat.separators["assistant-answer"]) + chat.prompt_suffix


def _read_separators(known: dict[str, str], slots: Sequence[Slot], text: str) -> dict[str, str]:
    """Match slots against the template's text. Return the known and the new separators."""
    separators = dict(known)
    for before, slot in pairwise(slots):
        gap = text.removesuffix(slot.text) if slot is slots[-1] else text[: text.find(slot.text)]
        expected = separators.setdefault(separator_key(before, slot), gap) + slot.text
        if not text.startswith(expected):
            raise UnsupportedError(f"it writes no fixed text between {before.kind} and {slot.kind}")
        text = text.removeprefix(expected)
    return separators
