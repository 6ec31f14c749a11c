"""Write conversations as text with a chat format. No template is executed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, TypeAlias

from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.adapt import adapt, merges_system, needs_new_ids
from murmura.swarm.inputs.data.chat.errors import UnsupportedError as UnsupportedError
from murmura.swarm.inputs.data.chat.slots import Slot, lay_out, separator_key, split_reasoning
from murmura.swarm.inputs.data.examples.example import Conversation, Message

CHARACTERS_MAX: Final = 1 << 22
"""In all sequences of one conversation. A tokenizer needs about 100 bytes for each."""
SEQUENCES_MAX: Final = 256
_TOO_LONG: Final = "the conversation is too long for the chat template"

Spans: TypeAlias = dict[int, tuple[int, int]]
"""Character spans by message index."""


@dataclass(frozen=True, slots=True)
class Rendered:
    """One training sequence."""

    text: str
    learned: tuple[tuple[int, int], ...]
    """Character spans, each from the end of a generation prompt to the end of the stop token."""


def render(chat: ChatFormat, conversation: Conversation) -> list[Rendered]:
    """Return sequences in which each unmasked answer is learned once. Raises UnsupportedError.

    There are several only if the template rewrites earlier turns.
    """
    found = sequences(chat, adapt(chat, conversation.messages), conversation.tools)
    return [Rendered(text, tuple(spans.values())) for text, spans in found][::-1]


def render_prompt(chat: ChatFormat, messages: Sequence[Message], tools: Sequence[str] = ()) -> str:
    """Return the text that the model continues with its next answer. Raises UnsupportedError."""
    return join(chat, lay_out(chat, adapt(chat, messages), tools, "prompt"))[0]


def stop_texts(chat: ChatFormat) -> tuple[str, ...]:
    """Return the tokens that end an answer or a tool call."""
    return tuple(filter(None, (chat.stop, chat.tools.stop if chat.tools else "")))


def notes(chat: ChatFormat, conversation: Conversation) -> list[str]:
    """Name the ways in which `render` departs from the template's text. Raises UnsupportedError."""
    messages = conversation.messages
    answers = [message for message in messages if message.role == "assistant"]
    learned = [split_reasoning(chat, answer)[0] for answer in answers if not answer.masked]
    masked = [split_reasoning(chat, answer)[0] for answer in answers if answer.masked]
    found = []
    if merges_system(chat, messages):
        found.append(f"system text placed before the {chat.system.replace('_', ' ')}")
    if chat.reasoning == "inline" and any(learned + masked):
        found.append("reasoning placed in a <think> block before the answer")
    if chat.thinking and any(learned):
        found.append("reasoning written as the chat template writes it with enable_thinking=True")
    if chat.reasoning == "dropped" and any(learned):
        found.append("reasoning kept, although the chat template removes it")
    if chat.reasoning in ("dropped", "last_turn") and any(masked):
        found.append("reasoning of masked answers omitted where the chat template omits it")
    if chat.prompt_suffix and not chat.empty_reasoning and (chat.closed_suffix or not all(learned)):
        found.append("empty <think> block added, because the generation prompt opens one")
    if needs_new_ids(chat, messages):
        found.append("tool call IDs replaced with IDs that the chat template accepts")
    if len(learned) > 1 and len(render(chat, conversation)) > 1:
        found.append("split into several sequences, because the chat template rewrites history")
    return found


def sequences(
    chat: ChatFormat, messages: Sequence[Message], tools: Sequence[str]
) -> Iterator[tuple[str, Spans]]:
    """Write adapted messages, then shorter prefixes of them until every answer has a span."""
    pending = {
        index
        for index, message in enumerate(messages)
        if message.role == "assistant" and not message.masked
    }
    count = characters = 0
    while pending:
        last = max(pending)
        text, spans = join(chat, lay_out(chat, messages[: last + 1], tools, "training"))
        if last not in spans:
            raise UnsupportedError("the answer does not continue the template's generation prompt")
        count = count + 1
        characters = characters + len(text)
        if count > SEQUENCES_MAX or characters > CHARACTERS_MAX:
            raise UnsupportedError(_TOO_LONG)
        yield text, {index: span for index, span in spans.items() if index in pending}
        pending -= spans.keys()


def join(chat: ChatFormat, slots: Sequence[Slot]) -> tuple[str, Spans]:
    """Put separators between slots. Return the text and the answers that can be learned from it."""
    parts: list[str] = []
    found: list[tuple[Slot, int, int]] = []
    length = 0
    start = 0
    opening = slots[0]
    for before, slot in pairwise(slots):
        separator = chat.separators.get(separator_key(before, slot))
        if separator is None:
            raise UnsupportedError(
                f"Murmura does not support {_feature(chat, before, slot)} with this chat template"
            )
        parts += (separator, slot.text)
        length += len(separator) + len(slot.text)
        if slot.kind == "assistant":
            start = length - len(slot.text)
            opening = slot
        elif slot.kind in ("stop", "call_stop"):
            found.append((opening, start, length))
    if length > CHARACTERS_MAX:
        raise UnsupportedError(_TOO_LONG)
    text = "".join(parts)
    return text, {
        opening.learnable: (start + len(opening.suffix), end)
        for opening, start, end in found
        if opening.learnable is not None and text.startswith(opening.suffix, start, end)
    }


def last_question(prompt: str, chat: ChatFormat) -> str:
    """Remove the markup around the last user message of a rendered prompt."""
    before, _, after = render_prompt(chat, [Message("user", "\0")]).partition("\0")
    prompt = prompt.rstrip().removesuffix(after.rstrip())
    # A system message or earlier turns may replace the start of `before`.
    marker = next((before[at:] for at in range(len(before)) if before[at:] in prompt), "")
    return prompt.rpartition(marker)[2] if marker.strip() else prompt


def system_message(prompt: str, chat: ChatFormat) -> str:
    """Return the text in the place of a rendered prompt's system message; empty if it has none."""
    try:
        pattern = render_prompt(chat, [Message("system", "\0"), Message("user", "\1")])
    except UnsupportedError:
        return ""
    before, _, between = pattern.partition("\1")[0].partition("\0")
    if not (between and prompt.startswith(before)):
        return ""
    text, found, _ = prompt.removeprefix(before).partition(between)
    return text if found else ""


def _feature(chat: ChatFormat, before: Slot, after: Slot) -> str:
    """Name what a format cannot write if it has no separator between these slots."""
    match before.kind, after.kind:
        case _, "tool" | "tool_system":
            return "tool definitions" if chat.tools else "tool calls"
        case _, "name" | "result" if not chat.tools:
            return "tool calls"
        case "answer" | "reasoning", "name" | "call_id":
            return "text and a tool call in one message"
        case "arguments" | "call_id" | "value" | "name", "name" | "call_id":
            return "parallel tool calls"
        case _, "reasoning":
            return "reasoning"
        case _:
            return "this order of roles"
