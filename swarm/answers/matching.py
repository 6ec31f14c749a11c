"""Decide whether a model's answer agrees with a dataset's. docs/evaluation.md states the rule."""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal
from typing import Final

_DIGITS: Final = r"\d{1,3}(?:,\d{3})+(?!\d)(?:\.\d+)?|\d+(?:\.\d+)?"
_NUMBER: Final = rf"(?:(?<![\w)])-)?(?:{_DIGITS})"
_FINAL_NUMBER: Final = re.compile(
    rf"(?:####|\\boxed\{{) ?(?:\\?\$)?({_NUMBER})(?=[.}}]?\s*$|\}})", re.MULTILINE
)
_ONLY_NUMBER: Final = re.compile(rf"({_NUMBER})\.?")
_CHOICE: Final = re.compile(r"yes|no|true|false|[a-j]")
_ARTICLES: Final = frozenset(("a", "an", "the"))
_SIGNS: Final = "#%&@"
"""Unicode calls these punctuation, but they change the meaning of a word."""


def is_right(expected: str, answer: str) -> bool:
    """Compare final numbers if `expected` has one, and otherwise look for its words in `answer`."""
    if "</think>" in expected and "</think>" not in answer and "<think>" not in expected:
        return False  # the prompt has opened the reasoning, and the model has not finished it
    expected, answer = (_normalized(final_part(text)) for text in (expected, answer))
    if stated := _FINAL_NUMBER.findall(expected) or _only_number(expected):
        given = _FINAL_NUMBER.findall(answer) or re.findall(_NUMBER, answer)
        return bool(given) and _value(given[-1]) == _value(stated[-1])
    wanted, words = _words(expected), _words(answer)
    if not wanted:
        return expected == answer
    if len(wanted) == 1 and _CHOICE.fullmatch(wanted[0]):
        return words[:1] == wanted
    if wanted[0] in _ARTICLES and len(wanted) > 1:
        del wanted[0]
    return f" {' '.join(wanted)} " in f" {' '.join(words)} "


def final_part(text: str) -> str:
    """Remove the reasoning, finished or not."""
    return text.rpartition("</think>")[2].partition("<think>")[0].strip()


def has_final_number(expected: str) -> bool:
    return bool(_FINAL_NUMBER.search(_normalized(expected)))


def _normalized(text: str) -> str:
    return unicodedata.normalize("NFKC", text).casefold().replace("\N{MINUS SIGN}", "-")


def _only_number(text: str) -> list[str]:
    return [found[1]] if (found := _ONLY_NUMBER.fullmatch(text)) else []


def _value(number: str) -> Decimal:
    return Decimal(number.replace(",", ""))


def _words(text: str) -> list[str]:
    """Split into numbers, words and symbols. In scripts without spaces, each character is a word."""
    words: list[str] = []
    for index, part in enumerate(re.split(f"({_NUMBER})", text)):
        words += [part.replace(",", "")] if index % 2 else "".join(map(_spaced, part)).split()
    return words


def _spaced(char: str) -> str:
    kind = unicodedata.category(char)[0]
    if char == "`" or (kind in "PZC" and char not in _SIGNS):
        return " "
    return f" {char} " if kind in "PS" or unicodedata.east_asian_width(char) == "W" else char
