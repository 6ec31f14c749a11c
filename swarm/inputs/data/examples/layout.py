"""Decide from their names which columns form an example."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from murmura.protocols.run.data import ColumnsSpec
from murmura.swarm.inputs.data.errors import ColumnsError
from murmura.swarm.inputs.data.examples.report import listed
from murmura.swarm.inputs.data.examples.row import is_missing, text_of

# Names are in the form that `key_of` returns, in order of preference.
_MESSAGES: Final = ("messages", "conversations", "conversation")
_SYSTEM: Final = ("system", "systemprompt", "systemmessage")
_QUESTION: Final = ("question", "query", "problem")
_OTHER_PROMPT: Final = ("usermessage", "message", "user", "human", "q")
_CHOSEN: Final = ("chosen", "chosenresponse")
_ANSWER: Final = ("completion", "response", "output", "solution", "answer", "answerkey")
_OTHER_ANSWER: Final = ("assistant", "reply", "target")


def key_of(name: str) -> str:
    """Normalize a column name, ignoring case and separators."""
    return re.sub(r"[\s_:\ufeff-]", "", name.casefold())


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The column for each part of an example, or "" if there is none."""

    text: str = ""
    messages: str = ""
    prompt: tuple[str, ...] = ()
    choices: str = ""
    answer: str = ""
    preference: bool = False
    """The answer is the chosen side of a pair."""
    rejected: str = ""
    """The other side, if that is learned from too."""
    system: str = ""
    history: str = ""
    reasoning: str = ""
    tools: str = ""
    label: str = ""
    media: str = ""
    joins_labels: bool = False
    """A list in the answer's column is one answer, rather than alternatives."""

    @property
    def is_kto(self) -> bool:
        """Beside other column names than KTO's, a number under `label` is a class, not a filter."""
        return key_of(self.answer) == "completion" or key_of(self.label) == "ktotag"


class _Header:
    def __init__(self, names: Iterable[str]) -> None:
        self._names: dict[str, str] = {}
        for name in names:
            self._names.setdefault(key_of(name), name)

    def find(self, *keys: str) -> str:
        """Return the first of these columns that exists, in the singular or the plural."""
        forms = (form for key in keys for form in (key, key + "s"))
        return next((self._names[form] for form in forms if form in self._names), "")


class Layouts:
    """Finds layouts, given the columns that the user named for plain text or conversations.

    Args:
      is_required: a table without a layout is an error.
    """

    def __init__(self, text: str, columns: ColumnsSpec, *, is_required: bool = True) -> None:
        self.is_required = is_required
        self._choices = ", ".join(columns.choices)
        self._text = text
        self._columns = columns
        named = (
            *columns.prompt,
            columns.answer,
            columns.rejected,
            columns.system,
            columns.messages,
        )
        self.named = [text] if text else [name for name in named if name]
        self.of_header = functools.lru_cache(maxsize=16)(self._of_header)

    @property
    def is_numbered(self) -> bool:
        """Whether the columns go by number, as those of a table without a header do."""
        return bool(self.named) and all(name.isdecimal() for name in self.named)

    @property
    def by_name(self) -> Layouts:
        """The layouts by which a header is recognized. Any row may contain numbers."""
        return USUAL if self.is_numbered else self

    def reshaped(self, cells: dict[str, Any]) -> dict[str, Any]:
        """Unpack named fields such as `translation.en`, and gather the options in one list."""
        parts = {name: name.partition(".") for name in self.named if name not in cells}
        fields = {
            name: cells[outer][inner]
            for name, (outer, _, inner) in parts.items()
            if isinstance(cells.get(outer), dict) and inner in cells[outer]
        }
        replaced = {parts[name][0] for name in fields}
        if len(options := self._columns.choices) > 1 and options[0] in cells:
            texts = [text_of(cells.get(name)) for name in options]
            while texts and not texts[-1]:
                texts.pop()
            fields[self._choices] = texts
            replaced.update(options)
            answer = text_of(cells.get(self._columns.answer))
            if len(answer) == 1 and answer.islower() and answer not in texts:
                fields[self._columns.answer] = answer.upper()
        return {name: cell for name, cell in cells.items() if name not in replaced} | fields

    def of_row(self, cells: Mapping[str, Any]) -> Layout | None:
        """Prefer the filled columns: a table that mixes layouts pads its rows with nulls."""
        filled = self.of_header(tuple(name for name in cells if not is_missing(cells[name])))
        return filled if filled and not filled.text else self.of_header(tuple(cells))

    def answer_in(self, cells: Mapping[str, Any]) -> str:
        """Return the text of a row's answer cell; empty if it has none."""
        layout = self.of_row(cells)
        return text_of(cells[layout.answer]).strip() if layout and layout.answer else ""

    def mismatch(self, names: Iterable[str]) -> ColumnsError:
        """Return the error for a table whose columns have no layout."""
        names = [name for name in names if name]
        named = (*self.named, *self._columns.choices)
        missing = [name for name in named if not _Header(names).find(key_of(name))]
        wanted = repr(missing[0]) if missing else "'text', 'messages', or 'question' with 'answer'"
        if missing and self._columns.rejected:
            return ColumnsError(f"has no column {wanted}; it has {listed(names) or 'none'}")
        return ColumnsError(
            f"has no column {wanted}; it has {listed(names) or 'none'}. Select plain text with"
            " `murmura new PATH --column NAME > run.toml`, or conversations with"
            " `murmura new PATH --prompt-column NAME --answer-column NAME`"
        )

    def _of_header(self, names: tuple[str, ...]) -> Layout | None:
        header = _Header(names)
        named = {name: name if name in names else header.find(key_of(name)) for name in self.named}
        if not all(named.values()):
            return None
        if self._text:
            return Layout(text=named[self._text])
        layout = _recognized(_Header(name for name in names if name not in named.values()))
        layout = self._overridden(layout, named)
        if self._choices and self._choices in names:
            layout = replace(layout, choices=self._choices)
        elif not set(self._columns.choices) <= set(names):
            return None
        if layout.messages or layout.preference or (layout.prompt and layout.answer):
            return layout
        text = header.find("text")
        return Layout(text=text) if text and not named else None

    def _overridden(self, layout: Layout, named: Mapping[str, str]) -> Layout:
        columns = self._columns
        if columns.prompt:
            prompt = tuple(named[name] for name in columns.prompt)
            layout = replace(layout, prompt=prompt, messages="", choices="", media="")
        if columns.answer:
            answer = named[columns.answer]
            messages = "" if layout.prompt else layout.messages
            preference = key_of(answer) in _CHOSEN
            layout = replace(layout, answer=answer, messages=messages, preference=preference)
        if columns.messages:
            layout = replace(layout, messages=named[columns.messages], preference=False)
        if columns.system:
            layout = replace(layout, system=named[columns.system])
        if columns.rejected:
            layout = replace(layout, rejected=named[columns.rejected], preference=True, label="")
        return replace(layout, joins_labels=columns.labels == "several")


USUAL: Final = Layouts("", ColumnsSpec())


def _recognized(header: _Header) -> Layout:
    find = header.find
    # Beside `instruction`, `prompt` usually repeats the whole row in some model's template.
    task = find("instruction", "prompt")
    question = find(*_QUESTION)
    if not (task or question or find("input")):
        question = find(*_OTHER_PROMPT)
    prompt = tuple(filter(None, (task, find("context", "passage"), question, find("input"))))
    answer = find(*_CHOSEN, *_ANSWER, *_OTHER_ANSWER) or (find("q") and find("a"))
    if not prompt and find("text") and not find("target"):  # beside `text`, that is a class
        prompt = (find("text"),)
    return Layout(
        messages=find(*_MESSAGES),
        prompt=prompt,
        choices=find("choices", "options"),
        answer=answer,
        preference=bool(find(*_CHOSEN)),
        system=find(*_SYSTEM),
        history=find("history"),
        reasoning=find("reasoningcontent", "reasoning", "thinking"),
        tools=find("tools", "functions"),
        label=find("ktotag", "label"),
        media=find("image", "audio", "video"),
    )
