"""Converts conversations in common table formats to text with the answers marked.

A row has one of:
- `messages` or `conversations`: a list of turns such as `{"role": "user", "content": "Hi"}`.
- A question and an answer under common names, such as `question;answer` or
  `instruction, input, output`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, Literal, TextIO, TypeAlias

from murmura.protocols.run import TurnsSpec
from murmura.swarm.inputs.data.errors import UnreadableError
from murmura.swarm.inputs.data.formats import Format
from murmura.swarm.inputs.data.tables import ROWS_WITHOUT, Lines, csv_rows, json_rows, jsonl_rows

ANSWER: Final = "\x02"
"""Marks the start of a learned span in the text of a run on conversations."""
ANSWER_END: Final = "\x03"
_MARKS: Final = dict.fromkeys(map(ord, ("\0", ANSWER, ANSWER_END)))

Role: TypeAlias = Literal["system", "user", "assistant"]

_LISTS: Final = ("messages", "conversations", "conversation")
_ROLES: Final[Mapping[str, Role]] = {
    "system": "system",
    "developer": "system",
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "model", "bot", "chatgpt"), "assistant"),
}
QUESTIONS: Final = ("question", "instruction", "prompt", "user")
ANSWERS: Final = ("answer", "output", "response", "completion", "assistant")


def chat_texts(stream: TextIO, form: Format, turns: TurnsSpec) -> Iterator[str]:
    """Yield a file's conversations, each followed by a zero byte. Raises UnreadableError."""
    lines = Lines(stream)
    for row in _rows(lines, form):
        if found := conversation_in(row):
            lines.used += sum(len(text) for _, text in found)
            yield marked_text(found, turns) + "\0"
        elif not lines.used and lines.number >= ROWS_WITHOUT:
            break
    if not lines.used:
        raise UnreadableError(
            "has no conversations: a row needs `messages`, or `question` and `answer` columns"
        )


def _rows(lines: Lines, form: Format) -> Iterator[Any]:
    match form:
        case "jsonl":
            yield from jsonl_rows(lines)
        case "json":
            yield from json_rows(lines)
        case "csv":
            header, rows = csv_rows(lines, *ANSWERS)
            yield from (dict(zip(header, row, strict=False)) for row in rows)
        case _:
            raise UnreadableError(
                "is not a table: conversations are read from .jsonl, .json and .csv"
            )


def conversation_in(row: Any) -> list[tuple[Role, str]]:
    """Return a row's turns, if any: an optional system message, then alternating questions and answers."""
    if not isinstance(row, dict):
        return []
    cells = {str(key).strip().casefold(): value for key, value in row.items()}
    spoken = next((cells[name] for name in _LISTS if isinstance(cells.get(name), list)), None)
    if spoken is not None:
        return _in_turn(_spoken(spoken))
    question, answer = (
        next((_text(cells[name]) for name in names if _text(cells.get(name))), "")
        for names in (QUESTIONS, ANSWERS)
    )
    # Instructions often come with a separate input.
    more = _text(cells.get("input") or cells.get("context"))
    asked = "\n\n".join(filter(None, (question, more)))
    system = _text(cells.get("system"))
    return _in_turn([("system", system), ("user", asked), ("assistant", answer)])


def _spoken(items: Iterable[Any]) -> Iterator[tuple[Role, str]]:
    for item in items:
        if isinstance(item, dict):
            who = str(item.get("role", item.get("from", ""))).strip().casefold()
            if who in _ROLES:  # skip tool messages
                yield _ROLES[who], _text(item.get("content", item.get("value")))


def _text(value: Any) -> str:
    """Return a string, or the text of a list of content parts."""
    if isinstance(value, list):
        parts = (part.get("text") if isinstance(part, dict) else part for part in value)
        return "\n\n".join(filter(None, map(_text, parts)))
    return value.translate(_MARKS).strip() if isinstance(value, str) else ""


def _in_turn(spoken: Iterable[tuple[Role, str]]) -> list[tuple[Role, str]]:
    """Merge consecutive turns of one role, and drop unpaired questions and answers."""
    found: list[tuple[Role, str]] = []
    for who, text in spoken:
        if not text or (who == "system" and found) or (who == "assistant" and not _asked(found)):
            continue
        if found and found[-1][0] == who:
            found[-1] = (who, f"{found[-1][1]}\n\n{text}")
        else:
            found.append((who, text))
    while found and found[-1][0] != "assistant":
        found.pop()
    return found


def _asked(found: list[tuple[Role, str]]) -> bool:
    return any(who == "user" for who, _ in found)


def marked_text(conversation: Iterable[tuple[Role, str]], turns: TurnsSpec) -> str:
    """Render a conversation as model input, with markers around each learned span."""
    written = ""
    between = turns.opening
    for who, text in conversation:
        if who == "system":
            written = turns.before_system + text
            between = turns.after_system
        elif who == "user":
            written = written + between + text
            between = turns.question
        else:
            written += f"{turns.answer}{ANSWER}{text}{turns.end}{ANSWER_END}"
    return written


def question_in(text: str, turns: TurnsSpec) -> str:
    """Return the last question of a conversation that ends where its answer starts."""
    asked = text.removesuffix(turns.answer)
    before = (turns.question, turns.opening, turns.after_system)
    return min((asked.rpartition(mark)[2] for mark in before if mark), key=len, default=asked)
