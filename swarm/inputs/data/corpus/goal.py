"""Guess from a dataset whether it teaches facts or a skill."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from murmura.protocols.run.training import Goal
from murmura.swarm.inputs.data.corpus.boilerplate import (
    has_question,
    sentences_in,
    without_boilerplate,
)
from murmura.swarm.inputs.data.examples.example import Conversation, Record
from murmura.swarm.inputs.data.examples.layout import key_of
from murmura.swarm.inputs.data.tasks.kinds import ROWS_PER_ANSWER_MAX, SENTENCE_ENDS
from murmura.swarm.inputs.data.tasks.profile import WORD

_ROWS_MAX: Final = 1000
_KEPT_CHARACTERS: Final = 20_000
_SHORT_LETTERS: Final = 120
_QUESTION_LETTERS_MAX: Final = 400
_TERM_LETTERS_MAX: Final = 60
_LINES_MAX: Final = 2
"""A subject and a question."""
_WIDE_LETTERS: Final = 3
"""A Chinese, Japanese or Korean character says about as much as this many letters."""
_SOLUTION: Final = re.compile(r"\\boxed\{|#### ?-?[\d.,]+$")
_TASK: Final = re.compile(
    r"(?i)(please )?((re)?(write|phrase|arrange)|translate|summari[sz]e|paraphrase|classify|convert"
    r"|categori[sz]e|generate|compose|create|edit|correct|identify|calculate|sort|suggest|extract)\b"
)
_RECALL: Final = re.compile(r"(?i)(please )?(tell|explain|describe|define|i|my)\b")
"""These begin a FAQ's entries as well."""
_ASKING: Final = re.compile(r"(?i)(wh(o|at|en|ere|y|ich)|how|can|do|does|is|are)\b")
_QUESTION_COLUMN: Final = re.compile("(question|query|q|term)s?")
_REPEATED_SHARE: Final = 0.75
_INSTRUCTION_SHARE: Final = 0.25
"""Sets of instructions have many plain questions, whereas a FAQ has hardly any instructions."""


class GoalGuess:
    """Facts are a small table of questions, each with its own answer, and no validation split.

    Instructions are skills, however few they are.
    """

    def __init__(self, prompt_columns: Sequence[str] = ()) -> None:
        self._has_instruction_column = "instruction" in map(key_of, prompt_columns)
        self._has_question_column = any(
            map(_QUESTION_COLUMN.fullmatch, map(key_of, prompt_columns))
        )
        self._is_table = True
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
            (self._has_question_column or _is_query(question, answer))
            and _needs_no_work(question, answer, is_instructed=question != prompt)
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


def _is_query(prompt: str, answer: str) -> bool:
    """Facts need evidence: a question, a request for help, or a term. A dialogue is none of them."""
    is_rewritten = has_question(answer) and len(sentences_in(answer)) <= len(sentences_in(prompt))
    lines = [line for line in prompt.splitlines() if line.strip()]
    if is_rewritten or _abridges(answer, prompt) or len(lines) > _LINES_MAX:
        return False
    is_term = _letters(prompt) <= _TERM_LETTERS_MAX and not prompt.endswith(SENTENCE_ENDS)
    return is_term or has_question(prompt) or bool(_RECALL.match(prompt) or _ASKING.match(prompt))


def _abridges(answer: str, prompt: str) -> bool:
    """A summary repeats a part of the prompt's words, whereas a fact adds some."""
    said, asked = (WORD.findall(text.casefold()) for text in (answer, prompt))
    known = set(asked)
    repeated = sum(word in known for word in said)
    return 1 < len(said) <= len(asked) / 2 and repeated >= _REPEATED_SHARE * len(said)


def _letters(text: str) -> int:
    start = unicodedata.normalize("NFC", text)[: _QUESTION_LETTERS_MAX + 1]
    return sum(_WIDE_LETTERS if unicodedata.east_asian_width(c) == "W" else 1 for c in start)


def _needs_no_work(question: str, answer: str, *, is_instructed: bool) -> bool:
    """A skill's prompt brings material to work on: a text for an instruction, numbers or a passage."""
    is_statement = question.endswith((".", "。", "।")) and not has_question(question)
    if _SOLUTION.search(answer) or (is_instructed and is_statement):
        return False
    has_material = answer.casefold() in question.casefold() or len(re.findall(r"\d+", question)) > 1
    is_wordy = has_question(question) and not has_material
    return _letters(question) <= (_QUESTION_LETTERS_MAX if is_wordy else _SHORT_LETTERS)
