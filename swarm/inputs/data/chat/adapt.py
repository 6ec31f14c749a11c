"""Changes to messages that a template would otherwise reject or lose text from."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.examples.example import Message

THINK: Final = "<think>"
END_THINK: Final = "</think>"
BEFORE_REASONING: Final = f"{THINK}\n"
AFTER_REASONING: Final = f"\n{END_THINK}\n\n"
ID_LENGTH: Final = 9
"""The length of generated call IDs, which is the one that Mistral's templates require."""


def adapt(chat: ChatFormat, messages: Sequence[Message]) -> Sequence[Message]:
    """Return the messages with reasoning and call IDs in the form that the template accepts."""
    if chat.reasoning == "inline":
        messages = [_inline_reasoning(message) for message in messages]
    if chat.tools and needs_new_ids(chat, messages):
        messages = _with_new_ids(messages, chat.tools.id_length or ID_LENGTH)
    return messages


def merges_system(chat: ChatFormat, messages: Sequence[Message]) -> bool:
    """Tell whether there is a system message that becomes part of a question."""
    return chat.system != "start" and bool(messages) and messages[0].role == "system"


def merge_system(chat: ChatFormat, messages: Sequence[Message]) -> Sequence[Message]:
    """Move the system text into a question, if the format requires it."""
    if not merges_system(chat, messages):
        return messages
    system, *turns = messages
    questions = [index for index, message in enumerate(turns) if message.role == "user"]
    if not questions:
        raise UnsupportedError("the chat template needs a question after the system message")
    index = questions[0 if chat.system == "first_question" else -1]
    turns[index] = replace(turns[index], content=f"{system.content}\n\n{turns[index].content}")
    return turns


def needs_new_ids(chat: ChatFormat, messages: Sequence[Message]) -> bool:
    """Tell whether the template uses call IDs and one is missing or has the wrong length."""
    if chat.tools is None or not (
        "call_id" in chat.tools.call or "result_name" in chat.tools.result
    ):
        return False
    ids = [call.id for message in messages for call in message.tool_calls]
    ids += [message.tool_call_id for message in messages if message.role == "tool"]
    return any(not each or chat.tools.id_length not in (0, len(each)) for each in ids)


def _inline_reasoning(message: Message) -> Message:
    if not message.reasoning:
        return message
    block = BEFORE_REASONING + message.reasoning.strip("\n") + AFTER_REASONING
    return replace(message, content=block + message.content, reasoning="")


def _with_new_ids(messages: Sequence[Message], length: int) -> list[Message]:
    """Replace all call IDs. A result without a known ID answers the first unanswered call."""
    renamed = []
    unanswered: list[tuple[str, str]] = []  # old and new IDs
    for index, message in enumerate(messages):
        if message.role == "tool":
            if not unanswered:
                raise UnsupportedError("a tool result answers no tool call")
            ids = next((ids for ids in unanswered if ids[0] == message.tool_call_id), unanswered[0])
            unanswered.remove(ids)
            renamed.append(replace(message, tool_call_id=ids[1]))
            continue
        calls = []
        unanswered = []
        for number, call in enumerate(message.tool_calls):
            digest = hashlib.sha256(f"{index} {number} {call.arguments}".encode()).hexdigest()
            calls.append(replace(call, id=digest[:length]))
            unanswered.append((call.id, digest[:length]))
        renamed.append(replace(message, tool_calls=tuple(calls)))
    return renamed
