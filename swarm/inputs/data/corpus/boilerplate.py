"""Separate what a prompt asks from the instructions that a dataset repeats around it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

_QUESTION_MARKS: Final = "?\N{FULLWIDTH QUESTION MARK}؟"
_BREAK: Final = re.compile(
    r"(?<=[.!?:]\s)|(?<=[\n。।؟\N{FULLWIDTH QUESTION MARK}\N{FULLWIDTH EXCLAMATION MARK}\N{FULLWIDTH COLON}])"
)
_SHARE_MIN: Final = 0.2
_PROMPTS_MIN: Final = 3
"""A sentence is boilerplate if it is in this share and this number of distinct prompts."""


def without_boilerplate(prompts: Sequence[str]) -> list[str]:
    """A prompt that has nothing else stays whole."""
    distinct = {prompt: sentences_in(prompt) for prompt in prompts}
    counts = Counter(s for each in distinct.values() for s in set(map(str.strip, each)) if s)
    least = max(_PROMPTS_MIN, _SHARE_MIN * len(distinct))
    return [
        "".join(s for s in distinct[prompt] if counts[s.strip()] < least).strip() or prompt.strip()
        for prompt in prompts
    ]


def sentences_in(text: str) -> list[str]:
    """Split after sentences, lines and labels such as `Question:`. The parts add up to the text."""
    return _BREAK.split(text)


def has_question(text: str) -> bool:
    return any(mark in text for mark in _QUESTION_MARKS)
