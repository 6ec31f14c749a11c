"""A conversation as a list of slots: the texts that a format's separators go between."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple, TypeAlias

from murmura.protocols.run.chat import ChatFormat, ToolFormat, Trimmed
from murmura.swarm.inputs.data.chat.adapt import END_THINK, THINK, merge_system, merges_system
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.tools import call_texts, definition_text
from murmura.swarm.inputs.data.examples.example import Message

Purpose: TypeAlias = Literal["prompt", "transcript", "training"]
"""`prompt` and `transcript` are the template's texts with and without a generation prompt.

`training` is the transcript with its last answer written as the model must generate it.
"""


class Slot(NamedTuple):
    kind: str
    text: str = ""
    learnable: int | None = None
    """On an `assistant` slot, the message's index if it is complete and has its inference context."""
    suffix: str = ""
    """On an `assistant` slot, the end of the generation prompt that the message must start with."""


def separator_key(before: Slot, after: Slot) -> str:
    """Return the key in `ChatFormat.separators` of the text between two slots."""
    return f"{before.kind}-{after.kind}"


def lay_out(
    chat: ChatFormat, messages: Sequence[Message], tools: Sequence[str], purpose: Purpose
) -> list[Slot]:
    """Return the slots of adapted messages. Raises UnsupportedError."""
    style = chat.tools or ToolFormat()
    merged = merges_system(chat, messages)
    turns = dict(enumerate(merge_system(chat, messages), start=int(merged)))
    last_question = max((index for index in turns if turns[index].role == "user"), default=-1)
    tools_at = int(
        0 not in turns or (turns[0].role == "system" and style.position != "before_system")
    )
    context_moves = merged and chat.system == "last_question"
    if tools and style.position == "last_question":
        tools_at = max(tools_at, last_question)
        context_moves = True

    slots = [Slot("start")]
    names: dict[str, str] = {}  # of the functions, by call ID
    rewritten = False  # the current turn lacks something that it had at inference
    for index, message in turns.items():
        if index == tools_at:
            slots += [Slot("tool", definition_text(style, tool)) for tool in tools]
        if message.role == "system":
            kind = "tool_system" if tools and style.position != "last_question" else "system"
            slots.append(Slot(kind, _trim(chat, "system", message.content)))
        elif message.role == "user":
            jointly = chat.trim_jointly and slots[-1].kind == "system"
            text = message.content.rstrip() if jointly else _trim(chat, "user", message.content)
            slots.append(Slot("user", text))
            rewritten = context_moves and index < last_question
        elif message.role == "tool":
            slots += _result(chat, style, message, names)
        else:
            names |= {call.id: call.name for call in message.tool_calls}
            reasoning, answer = split_reasoning(chat, message)
            suffix = _prompt_suffix(chat, slots[-1])
            is_last = index == len(messages) - 1
            is_current = 0 <= last_question < index
            kept = chat.reasoning == "kept" or (chat.reasoning == "last_turn" and is_current)
            shown = (bool(reasoning) and kept) or (is_current and style.empty_reasoning)
            opening = ""
            if is_last:
                shown = shown or (kept and chat.empty_reasoning)
                rewritten = False
            if is_last and purpose == "training":
                shown = shown or bool(reasoning) or bool(suffix and not _is_closed(chat, suffix))
                opening = "" if shown else suffix
            rewritten = rewritten or (bool(reasoning) and not shown)
            slots.append(Slot("assistant", opening, None if rewritten else index, suffix))
            slots += _reply(chat, style, message, reasoning if shown else None, answer)
            if message.tool_calls and style.stop:
                slots.append(Slot("call_stop", style.stop))
            elif is_last or not chat.stop_last_only:
                slots.append(Slot("stop", chat.stop))
    is_prompt = purpose == "prompt"
    return [
        *slots,
        Slot("assistant", _prompt_suffix(chat, slots[-1])) if is_prompt else Slot("end"),
    ]


def _prompt_suffix(chat: ChatFormat, before: Slot) -> str:
    if before.kind.startswith("result") and chat.tools and chat.tools.prompt_suffix is not None:
        return chat.tools.prompt_suffix
    return chat.prompt_suffix


def _is_closed(chat: ChatFormat, suffix: str) -> bool:
    return chat.closed_suffix and suffix == chat.prompt_suffix


def split_reasoning(chat: ChatFormat, message: Message) -> tuple[str, str]:
    """Return an assistant message's reasoning and answer, as the template would separate them."""
    if chat.reasoning == "inline" or END_THINK not in message.content:
        return message.reasoning, message.content
    block, _, answer = message.content.partition(END_THINK)
    before, _, reasoning = block.rpartition(THINK)
    if before.strip() or message.reasoning or END_THINK in answer:
        raise UnsupportedError("the chat template allows one think block, at an answer's start")
    return reasoning.strip("\n"), answer if chat.reasoning == "dropped" else answer.lstrip("\n")


def _reply(
    chat: ChatFormat, style: ToolFormat, message: Message, reasoning: str | None, answer: str
) -> Iterator[Slot]:
    answer = _trim(chat, "answer", answer)
    if reasoning is not None:
        yield Slot("reasoning", _trim(chat, "reasoning", reasoning.strip("\n")))
    if answer or not message.tool_calls:
        is_exact = reasoning is None or chat.keep_newlines
        yield Slot("answer", answer if is_exact else answer.lstrip("\n"))
    for call in message.tool_calls:
        yield from (Slot(kind, text) for kind, text in call_texts(style, call))


def _result(
    chat: ChatFormat, style: ToolFormat, message: Message, names: dict[str, str]
) -> list[Slot]:
    result = _trim(chat, "result", message.content)
    if style.quote_results:
        result = json.dumps(result, ensure_ascii=False)
    name = names.get(message.tool_call_id, "")
    if "result_name" in style.result and not name:
        raise UnsupportedError("a tool result answers no tool call")
    texts = {"result": result, "result_id": message.tool_call_id, "result_name": name}
    return [Slot(kind, texts[kind]) for kind in style.result]


def _trim(chat: ChatFormat, kind: Trimmed, text: str) -> str:
    return text.strip() if kind in chat.trim else text
