"""Turn a row into examples, according to its layout."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from string import ascii_uppercase
from typing import Any

from murmura.swarm.inputs.data.examples.dialects import list_in
from murmura.swarm.inputs.data.examples.example import Conversation, Example, Message
from murmura.swarm.inputs.data.examples.layout import Layout
from murmura.swarm.inputs.data.examples.messages import (
    NOT_TEXT,
    messages_in,
    tools_in,
    transcript_in,
    with_one_system,
)
from murmura.swarm.inputs.data.examples.pairs import pair_of
from murmura.swarm.inputs.data.examples.passages import passages_of
from murmura.swarm.inputs.data.examples.row import RowError, is_false, items_of, structured, text_of


class Conversion:
    """Converts one row, and records the columns that it uses and the changes that it makes."""

    def __init__(self, cells: Mapping[str, Any], layout: Layout) -> None:
        self._cells = cells
        self._layout = layout
        self.uses: dict[str, str] = {}
        self.notes: list[str] = []
        self.alternatives: tuple[str, ...] = ()

    def examples(self) -> list[Example]:
        """Return one conversation, or the passages of one text. Raises RowError."""
        layout = self._layout
        if not layout.rejected:
            return self._side()
        worse = Conversion(self._cells, replace(layout, answer=layout.rejected))
        pair = pair_of(self._side(), worse._side())
        self.uses |= {layout.answer: "chosen answer", layout.rejected: "rejected answer"}
        self.notes += worse.notes
        return [pair]

    def _side(self) -> list[Example]:
        layout = self._layout
        if layout.text:
            return self._passages(layout.text)
        if items_of(self._cell(layout.media)):
            raise RowError(NOT_TEXT)
        self._check_label()
        if layout.preference and not (layout.prompt or layout.messages or self._completion()):
            return self._passages(layout.answer)
        system = Message("system", text_of(self._take(layout.system, "system message")))
        messages = self._normalized([system, *self._turns()])
        return [Conversation(messages, tools_in(self._take(layout.tools, "tools")))]

    def _cell(self, column: str) -> Any:
        return self._cells[column] if column else None

    def _take(self, column: str, use: str) -> Any:
        if column:
            self.uses[column] = use
        return self._cell(column)

    def _messages(self, cell: Any) -> list[Message]:
        return messages_in(cell, self.notes.append)

    def _passages(self, column: str) -> list[Example]:
        value = self._take(column, "plain text")
        if isinstance(value, list | dict):
            raise RowError("list or object instead of text")
        if not text_of(value).strip():
            raise RowError("no text")
        return list(passages_of([text_of(value)]))

    def _check_label(self) -> None:
        """Apply a KTO label."""
        layout = self._layout
        is_boolean = text_of(self._cell(layout.label)).lower() in ("true", "false")
        if (layout.is_kto or is_boolean) and is_false(self._take(layout.label, "row filter")):
            raise RowError("answer labelled as undesirable")

    def _turns(self) -> list[Message]:
        layout = self._layout
        cell = self._cell(layout.messages)
        if prompt := self._messages(cell) or transcript_in(cell):
            self.uses[layout.messages] = "messages"
            if not layout.answer or (prompt[-1].role == "assistant" and not layout.preference):
                return prompt
            prompt = _masked(prompt)
        elif layout.messages and not (layout.prompt and layout.answer):
            raise RowError("no list of messages")
        else:
            prompt = self._history() + _masked(self._prompt())
        completion = self._completion() or [self._answer()]
        asked = [index for index, message in enumerate(completion) if message.role == "user"]
        if asked and completion[0].role != "assistant":  # it includes the prompt
            system = [message for message in prompt if message.role == "system"]
            return system + _masked(completion[: asked[-1]]) + completion[asked[-1] :]
        is_repeated = prompt and (layout.rejected or prompt[-1].content == completion[-1].content)
        if layout.preference and is_repeated:
            prompt = prompt[:-1] if prompt[-1].role == "assistant" else prompt
        return prompt + completion

    def _history(self) -> list[Message]:
        items = items_of(self._take(self._layout.history, "earlier turns"))
        if messages := self._messages(items):
            return messages
        for pair in items:
            if not isinstance(pair, list) or len(pair) != 2:
                raise RowError("malformed history")
            messages += [Message("user", text_of(pair[0])), Message("assistant", text_of(pair[1]))]
        return messages

    def _prompt(self) -> list[Message]:
        messages: list[Message] = []
        parts: list[str] = []
        for column in self._layout.prompt:
            value = self._take(column, "prompt")
            if found := self._messages(value):
                messages += found
            elif (turns := transcript_in(value)) and turns[-1] == Message("assistant", ""):
                messages += turns[:-1]
            else:
                parts += map(text_of, value if _is_strings(value) else [value])
        text = _joined([*parts, self._choices()])
        return [*messages, Message("user", text)] if text else messages

    def _choices(self) -> str:
        """Return one choice per line, with labels if the answer refers to one."""
        value = self._take(self._layout.choices, "prompt")
        labels: Iterable[Any]
        match structured(value):
            case {"label": list(labels), "text": list(texts)}:
                pass
            case dict(by_label):
                labels = by_label
                texts = list(by_label.values())
            case _:
                labels = ascii_uppercase
                texts = [text_of(item) for item in items_of(value)]
                answer = text_of(self._cell(self._layout.answer))
                is_letter = answer in list(ascii_uppercase) and answer not in texts
                labelled = all(
                    re.match(rf"\(?{a}\b", b) for a, b in zip(labels, texts, strict=False)
                )
                if labelled or not is_letter or not 1 < len(texts) <= len(ascii_uppercase):
                    return "\n".join(texts)
        pairs = zip(labels, texts, strict=False)
        return "\n".join(f"{label}. {text_of(text)}" for label, text in pairs)

    def _completion(self) -> list[Message]:
        """Return the answer column's messages, or none if it is a plain answer."""
        value = self._take(self._layout.answer, "answer")
        if isinstance(value, str) and value.lstrip().startswith("{"):
            return []  # an answer in JSON, even if its keys are those of a message
        return self._messages(value) or (transcript_in(value) if self._layout.preference else [])

    def _answer(self) -> Message:
        layout = self._layout
        value = self._cell(layout.answer)
        choices = self._cell(layout.choices)
        if layout.joins_labels and (labels := labels_in(value)) is not None:
            value = ", ".join(labels) or "none"
        elif type(value) is int and _is_strings(choices) and 0 <= value < len(choices):
            self.notes.append("answer read as a zero-based index into the choices")
            value = choices[value]
        elif (answers := _alternatives(value)) is not None:
            if any(answer != answers[0] for answer in answers):
                self.notes.append("first of several answers used")
                others = (text_of(answer).strip() for answer in answers if answer != answers[0])
                self.alternatives = tuple(dict.fromkeys(filter(None, others)))
            value = answers[0] if answers else None
        reasoning = text_of(self._take(layout.reasoning, "reasoning"))
        return Message("assistant", text_of(value), reasoning=reasoning)

    def _normalized(self, messages: list[Message]) -> tuple[Message, ...]:
        """Merge the system messages into one, and end at the last learned answer."""
        learned = [i for i, m in enumerate(messages) if m.role == "assistant" and not m.masked]
        if not learned:
            raise RowError("no answer to learn")
        if messages[learned[-1] + 1 :]:
            self.notes.append("messages after the last learned answer removed")
            messages = messages[: learned[-1] + 1]
        turns = [message for message in messages if message.role != "system"]
        if not any(turn.role == "user" and turn.content.strip() for turn in turns):
            raise RowError("no prompt")
        if any(t.role == "assistant" and not (t.content.strip() or t.tool_calls) for t in turns):
            raise RowError("empty answer")
        if messages[-len(turns) :] != turns:
            self.notes.append("system message moved to the start")
        return with_one_system(messages)


def labels_in(cell: Any) -> list[str] | None:
    """Return the items of a list of plain values, or None if the cell holds anything else."""
    items = list_in(cell)
    if not isinstance(items, list) or any(isinstance(item, list | dict) for item in items):
        return None
    return [label for item in items if (label := text_of(item).strip())]


def _alternatives(value: Any) -> list[Any] | None:
    """Return the answers in a list of strings, or in either of SQuAD's forms."""
    match structured(value):
        case {"text": list(texts)} as spans if spans.keys() <= {"text", "answer_start"}:
            return texts
        case [{"text": _, "answer_start": _}, *_] as spans:
            return [span.get("text") for span in spans if isinstance(span, dict)]
    return value if _is_strings(value) else None


def _is_strings(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _joined(parts: Iterable[str]) -> str:
    return "\n\n".join(part for part in parts if part.strip())


def _masked(messages: Iterable[Message]) -> list[Message]:
    return [replace(message, masked=message.role == "assistant") for message in messages]
