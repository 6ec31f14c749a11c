"""Tell the kind of a task, from which the goal, the chat template and the score follow."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from typing import Final

from murmura.protocols.run.data import ColumnsSpec, Labels
from murmura.swarm.inputs.data.examples.conversion import Conversion, labels_in
from murmura.swarm.inputs.data.examples.dialects import standardized
from murmura.swarm.inputs.data.examples.example import Conversation, Example
from murmura.swarm.inputs.data.examples.layout import Layout, Layouts
from murmura.swarm.inputs.data.examples.row import Row, RowError, is_number
from murmura.swarm.inputs.data.tasks import names
from murmura.swarm.inputs.data.tasks.profile import MOST, Rows

ROWS_PER_ANSWER_MAX: Final = 10
"""More rows with the same answer are a class, not phrasings of a question."""
SENTENCE_ENDS: Final = (".", "!", "。", "।")
_LABEL_CHARACTERS_MAX: Final = 64
_IDENTIFIER: Final = re.compile(r"\w+_\w+")
_WORD: Final = re.compile(r"[^\W\d]{1,20}")
_ALTERNATIVES: Final = re.compile(r".*(answer|alias|reference|response|solution)e?s?")


class TaskKind(Enum):
    TEXT = auto()
    ANSWERS = auto()
    RECURRING_ANSWERS = auto()
    """Labels if the goal is a skill, and otherwise a FAQ with several phrasings of each question."""
    REWRITING = auto()
    """One text is turned into another, as in a summary or a translation."""
    LABELS = auto()
    LABEL_LISTS = auto()
    PAIRS = auto()
    CONTINUATIONS = auto()
    """Pairs of plain texts that begin alike. They do not suit a chat template."""

    @property
    def labels(self) -> Labels:
        if self is TaskKind.LABEL_LISTS:
            return "several"
        return "one" if self is TaskKind.LABELS else ""

    @property
    def may_be_facts(self) -> bool:
        return self in (TaskKind.ANSWERS, TaskKind.RECURRING_ANSWERS)


def task_kind(rows: Rows, columns: ColumnsSpec) -> TaskKind:
    """Judge by the majority of the examples that these columns give."""
    examples = list(_examples(rows, columns))
    turns = [each.messages for _, _, each in examples if isinstance(each, Conversation)]
    is_plain = 2 * len(turns) < len(examples)
    if columns.rejected:
        return TaskKind.CONTINUATIONS if is_plain else TaskKind.PAIRS
    if is_plain or not turns:
        return TaskKind.TEXT
    cells = [(layout.answer, row.cells.get(layout.answer)) for row, layout, _ in examples]
    named = sum(names.is_named(name, names.LABEL, names.PERHAPS_LABEL) for name, _ in cells)
    is_named = named >= MOST * len(cells)
    lists = [labels_in(cell) for name, cell in cells if not names.is_named(name, _ALTERNATIVES)]
    items = [label for labels in lists for label in labels or ()]
    has_lists = sum(map(bool, lists)) > min(1, len(cells) / 2)
    if has_lists and (is_named or (len(items) >= len(cells) and are_classes(items))):
        return TaskKind.LABEL_LISTS
    prompts = [messages[-2].content.strip() for messages in turns if messages[1:]]
    answers = [messages[-1].content.strip() for messages in turns if messages[1:]]
    has_reasoning = 2 * sum(bool(messages[-1].reasoning) for messages in turns) > len(turns)
    has_labels = are_short(answers) if is_named else _are_labels(prompts, answers)
    if has_labels and not has_reasoning:
        return TaskKind.LABELS
    if 2 * sum(_rewrites(layout) for _, layout, _ in examples) > len(examples):
        return TaskKind.REWRITING
    is_recurring = are_classes(answers) and not has_reasoning
    return TaskKind.RECURRING_ANSWERS if is_recurring else TaskKind.ANSWERS


def are_classes(answers: Sequence[str]) -> bool:
    """Tell whether answers are short and recur. This is all that is known without a stored task."""
    return 2 * len(set(answers)) <= len(answers) and are_short(answers)


def are_short(answers: Sequence[str]) -> bool:
    return sum(0 < len(answer) <= _LABEL_CHARACTERS_MAX for answer in answers) >= MOST * len(
        answers
    )


def _rewrites(layout: Layout) -> bool:
    is_named = names.is_named(layout.answer, names.SUMMARY, names.TRANSLATION, names.LANGUAGE)
    return is_named or any(names.is_named(name, names.SOURCE) for name in layout.prompt)


def _are_labels(prompts: Sequence[str], answers: Sequence[str]) -> bool:
    """A FAQ repeats its answers too, but less often, and they do not judge statements."""

    def is_label(prompt: str, answer: str) -> bool:
        is_word = bool(_WORD.fullmatch(answer)) or is_number(answer)
        return bool(_IDENTIFIER.fullmatch(answer)) or (is_word and prompt.endswith(SENTENCE_ENDS))

    if not are_classes(answers):
        return False
    are_frequent = len(answers) > ROWS_PER_ANSWER_MAX * len(set(answers))
    return are_frequent or 2 * sum(map(is_label, prompts, answers)) > len(answers)


def _examples(rows: Rows, columns: ColumnsSpec) -> Iterator[tuple[Row, Layout, Example]]:
    """Yield the first example of each usable row; of a pair, the chosen side."""
    layouts = Layouts("", columns)
    for cells in rows:
        row = Row(layouts.reshaped(dict(cells)), "")
        if layout := layouts.of_row(row.cells):
            with suppress(RowError, ValueError, RecursionError):
                row = standardized(row, layout)
                yield row, layout, Conversion(row.cells, replace(layout, rejected="")).examples()[0]
