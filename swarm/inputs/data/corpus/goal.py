"""Guess from a dataset whether it teaches facts or a skill."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from murmura.protocols.run.training import Goal
from murmura.swarm.inputs.data.corpus.boilerplate import has_question, without_boilerplate
from murmura.swarm.inputs.data.examples.example import Conversation, Record
from murmura.swarm.inputs.data.examples.layout import key_of
from murmura.swarm.inputs.data.tasks.kinds import ROWS_PER_ANSWER_MAX, SENTENCE_ENDS

_ROWS_MAX: Final = 1000
_KEPT_CHARACTERS: Final = 20_000
_SHORT_LETTERS: Final = 120
_QUESTION_LETTERS_MAX: Final = 400
_WIDE_LETTERS: Final = 3
"""A Chinese, Japanese or Korean character says about as much as this many letters."""
_SOLUTION: Final = re.compile(r"\\boxed\{|#### ?-?[\d.,]+$")
_TASK: Final = re.compile(
    r"(?i)(please )?((re)?(write|phrase|arrange)|translate|summari[sz]e|paraphrase|classify|convert"
    r"|categori[sz]e|generate|compose|create|edit|correct|identify|calculate|sort|suggest|extract)\b"
)
_RECALL: Final = re.compile(r"(?i)(please )?(tell|explain|describe|define|i|my)\b")
"""These begin a FAQ's entries as well."""
_INSTRUCTION_SHARE: Final = 0.25
"""Sets of instructions have many plain questions, whereas a FAQ has hardly any instructions."""


class GoalGuess:
    """Facts are a small table of questions, each with its own answer, and no validation split.

    Labels and instructions are skills, however few they are.
    """

    def __init__(self, prompt_columns: Sequence[str] = (), *, has_labels: bool = False) -> None:
        self._has_instruction_column = "instruction" in map(key_of, prompt_columns)
        self._is_table = not has_labels
        self._rows: list[tuple[str, str]] = []
        self._answers: set[int] = set()
        self._first_answers: dict[int, int] = {}
        self.ambiguous: set[str] = set()
        """The questions of a small table that have several answers."""

    def add(self, record: Record) -> None:
        example = record.example
        messages = example.messages if isinstance(example, Conversation) else ()
        turns = [message for message in messages if message.role != "system"]
        is_plain = len(turns) == 2 and not (turns[1].tool_calls or turns[1].reasoning)
        self._is_table &= is_plain and not record.validation and len(self._rows) < _ROWS_MAX
        if self._is_table:
            prompt, answer = (turn.content.strip() for turn in turns)
            self._rows.append((prompt[-_KEPT_CHARACTERS:], answer[-_QUESTION_LETTERS_MAX:]))
            self._answers.add(hash(turns[1].content))
            asked = hash(tuple(message.content.strip() for message in messages[:-1]))
            if self._first_answers.setdefault(asked, hash(answer)) != hash(answer):
                self.ambiguous.add(prompt[-_SHORT_LETTERS:])

    @property
    def goal(self) -> Goal:
        if not (self._is_table and 0 < len(self._rows) <= ROWS_PER_ANSWER_MAX * len(self._answers)):
            return "skill"
        questions = without_boilerplate([prompt for prompt, _ in self._rows])
        instructions = sum(
            self._is_instruction(question) or (question != prompt and bool(_TASK.match(prompt)))
            for question, (prompt, _) in zip(questions, self._rows, strict=True)
        )
        if instructions >= _INSTRUCTION_SHARE * len(questions):
            return "skill"
        facts = sum(
            _asks_for_fact(question, answer, is_instructed=question != prompt)
            for question, (prompt, answer) in zip(questions, self._rows, strict=True)
        )
        return "facts" if 2 * facts >= len(self._rows) else "skill"

    def _is_instruction(self, prompt: str) -> bool:
        """A FAQ may have a column `instruction` too, so the text must give an order."""
        first_line, _, material = prompt.partition("\n")
        is_sentence = first_line.rstrip("\"' ").endswith(SENTENCE_ENDS) or ": " in first_line
        if has_question(first_line) or not (is_sentence or material):
            return False
        has_input = is_sentence and material and not has_question(material)
        if self._has_instruction_column or has_input:
            return not _RECALL.match(first_line)
        return bool(_TASK.match(first_line))


def _asks_for_fact(question: str, answer: str, *, is_instructed: bool) -> bool:
    """A skill's prompt brings material to work on: a text for an instruction, numbers or a passage."""
    is_statement = question.endswith((".", "。", "।")) and not has_question(question)
    if _SOLUTION.search(answer) or (is_instructed and is_statement):
        return False
    start = unicodedata.normalize("NFC", question)[: _QUESTION_LETTERS_MAX + 1]
    letters = sum(_WIDE_LETTERS if unicodedata.east_asian_width(c) == "W" else 1 for c in start)
    has_material = answer.casefold() in start.casefold() or len(re.findall(r"\d+", start)) > 1
    is_wordy = has_question(question) and not has_material
    return letters <= (_QUESTION_LETTERS_MAX if is_wordy else _SHORT_LETTERS)
