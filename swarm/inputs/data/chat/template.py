"""Execute a model's Jinja template and compare a format with it. Only a run's founder does this."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cached_property
from typing import Any, Final

from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.adapt import adapt, merge_system
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.probes import ANSWER, USER
from murmura.swarm.inputs.data.chat.render import join, sequences
from murmura.swarm.inputs.data.chat.slots import lay_out, separator_key, split_reasoning
from murmura.swarm.inputs.data.examples.example import Conversation, Message

_DATE_CALL: Final = re.compile(r"""strftime_now\(\s*["']([^"']*)["']\s*\)""")


class Template:
    """A tokenizer's chat template with a fixed date, so that its output is repeatable."""

    def __init__(self, tokenizer: Any, date: str = "", *, thinking: bool = False) -> None:
        self.tokenizer = tokenizer
        self.date = date
        """If empty, it becomes today's date on the first use of a template that writes one."""
        self.thinking = thinking

    def write(
        self,
        messages: Sequence[Message],
        tools: Sequence[str] = (),
        *,
        prompt: bool = False,
        switches: Mapping[str, bool | str] | None = None,
    ) -> str:
        """Return the template's text. Raises UnsupportedError, caused by the template's error."""
        try:
            definitions = [json.loads(tool) for tool in tools] or None
            source = self.tokenizer.get_chat_template(tools=definitions)
            text = self.tokenizer.apply_chat_template(
                [library_message(message) for message in messages],
                tools=definitions,
                chat_template=_DATE_CALL.sub(self._date_literal, source),
                add_generation_prompt=prompt,
                tokenize=False,
                **(switches or ({"enable_thinking": True} if self.thinking else {})),
            )
        except Exception as error:  # a template is a program and can raise anything
            raise UnsupportedError("the chat template rejects the conversation") from error
        return str(text)

    def transcript(
        self, chat: ChatFormat, messages: Sequence[Message], tools: Sequence[str]
    ) -> str:
        """Write adapted messages that end with an answer, and its stop token if the template omits it."""
        text = self.write(_as_written(chat, merge_system(chat, messages)), tools)
        stop = (chat.tools and messages[-1].tool_calls and chat.tools.stop) or chat.stop
        return text if text.rstrip().endswith(stop) or not self.is_open_ended else text + stop

    @cached_property
    def is_open_ended(self) -> bool:
        """As in GLM, nothing follows the last answer: the model stops with the next role's token."""
        return self.write((USER, ANSWER)).endswith(ANSWER.content)

    def check(self, chat: ChatFormat, conversation: Conversation) -> None:
        """Raise UnsupportedError unless the format gives the template's texts and prompts."""
        messages = adapt(chat, conversation.messages)
        tools = conversation.tools
        for text, spans in sequences(chat, messages, tools):
            prefix = messages[: max(spans) + 1]
            expected = self.transcript(chat, prefix, tools)
            if text != expected and not _has_same_answer(chat, prefix, tools, expected):
                raise UnsupportedError("the text differs from the chat template's")
            for index, (start, _) in spans.items():
                # The library cannot write a prompt for an answer that opens the conversation.
                if index and text[:start] != self._prompt(chat, messages[:index], tools):
                    raise UnsupportedError("a prompt differs from the chat template's")

    def _prompt(self, chat: ChatFormat, messages: Sequence[Message], tools: Sequence[str]) -> str:
        """Write a prompt, leaving the system message to the template wherever it keeps it."""
        if not (chat.system == "last_question" and messages[-1].role == "user"):
            messages = merge_system(chat, messages)
        return self.write(_as_written(chat, messages), tools, prompt=True)

    def _date_literal(self, call: re.Match[str]) -> str:
        self.date = self.date or datetime.now().date().isoformat()
        return json.dumps(datetime.fromisoformat(self.date).strftime(call[1]))


def library_message(message: Message) -> dict[str, Any]:
    """Return a message in the form that `apply_chat_template` takes."""
    calls = [
        {
            "type": "function",
            "id": call.id,
            "function": {"name": call.name, "arguments": json.loads(call.arguments)},
        }
        for call in message.tool_calls
    ]
    optional = {
        "reasoning_content": message.reasoning,
        "tool_calls": calls,
        "tool_call_id": message.tool_call_id,
    }
    present = {key: value for key, value in optional.items() if value}
    return {"role": message.role, "content": message.content, **present}


def _as_written(chat: ChatFormat, messages: Sequence[Message]) -> list[Message]:
    """Move think blocks to the reasoning field, which is all that some templates look at."""

    def separated(message: Message) -> Message:
        reasoning, answer = split_reasoning(chat, message)
        return replace(message, content=answer, reasoning=reasoning.strip("\n"))

    return [separated(each) if each.role == "assistant" else each for each in messages]


def _has_same_answer(
    chat: ChatFormat, messages: Sequence[Message], tools: Sequence[str], expected: str
) -> bool:
    """Compare with a transcript that is not a prompt and its answer, as the training text is.

    It may lack the prompt's reasoning block. After tool calls, gpt-oss also drops their reasoning.
    """
    slots = lay_out(chat, messages, tools, "transcript")
    if join(chat, slots)[0] == expected:
        return True
    last = max(index for index, slot in enumerate(slots) if slot.kind == "assistant")
    has_calls = any(message.tool_calls for message in messages[:-1])
    separator = chat.separators[separator_key(slots[last - 1], slots[last])]
    return has_calls and expected.endswith(
        slots[last - 1].text + separator + join(chat, slots[last:])[0]
    )
