"""Guess from a dataset whether it teaches facts or a skill."""

from __future__ import annotations

import statistics
from typing import Final

from murmura.protocols.run.training import Goal
from murmura.swarm.data.examples.example import Conversation, Record

_ROWS_MAX: Final = 1000
_QUESTION_CHARACTERS_MAX: Final = 120
_ROWS_PER_ANSWER_MAX: Final = 10
"""More rows with the same answer are labels of a classification, not phrasings of a question."""


class GoalGuess:
    """Facts are a small table of short questions, each with its own answer, and no validation split."""

    def __init__(self) -> None:
        self._is_table = True
        self._lengths: list[int] = []
        self._answers: set[int] = set()

    def add(self, record: Record) -> None:
        example = record.example
        messages = example.messages if isinstance(example, Conversation) else ()
        turns = [message for message in messages if message.role != "system"]
        is_plain = len(turns) == 2 and not (turns[1].tool_calls or turns[1].reasoning)
        self._is_table &= is_plain and not record.validation and len(self._lengths) < _ROWS_MAX
        if self._is_table:
            self._lengths.append(len(turns[0].content))
            self._answers.add(hash(turns[1].content))

    @property
    def goal(self) -> Goal:
        are_facts = (
            self._is_table
            and 0 < len(self._lengths) <= _ROWS_PER_ANSWER_MAX * len(self._answers)
            and statistics.median(self._lengths) <= _QUESTION_CHARACTERS_MAX
        )
        return "facts" if are_facts else "skill"
