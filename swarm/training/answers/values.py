"""Letters, codes and units, whose meaning a comparison of words would lose."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from murmura.swarm.training.answers.lexicon import ARTICLES, UNITS
from murmura.swarm.training.answers.words import contains, normalized, words_of

_CODE: Final = r"\b\d*[A-Za-z]+\d\w*"
_LISTED: Final = re.compile(r"(?<![\w'])[A-Za-z](?=[,;/、])")
_NAMED: Final = re.compile(rf"{_CODE}|(?<![^\s(])[A-Z]{{1,3}}(?![^\s.,;:)])", re.ASCII)
_CASED: Final = re.compile(
    rf"{_CODE}|(?<!\S)-[A-Za-z]+|\b[a-z]+[A-Z]\w*|\b[KMGT]b(?:ps)?\b", re.ASCII
)
"""Codes, options of commands, and units such as mW or Mb."""
_UNIT: Final = re.compile(rf"(?<=\d) ?({'|'.join(UNITS)})(?:\^[23])?(?=[.。]?$)")


def values_differ(expected: str, answer: str, question: str) -> bool:
    """Tell whether only one of two otherwise equal texts has something that may be a value."""
    expected, answer, question = map(normalized, (expected, answer, question))
    return any(_unmatched(expected, answer, question)) or any(
        _unmatched(answer, expected, question)
    )


def without_unit(answer: str, question: str) -> str:
    """Remove the unit after a final number, unless the question mentions another unit."""
    if not (unit := _UNIT.search(answer)):
        return answer
    mentioned = {
        symbol
        for symbol, names in UNITS.items()
        if re.search(rf"(?<![a-z'])(?:{symbol}(?![a-z])|{names})", question, re.IGNORECASE)
    }
    return answer[: unit.start()] if mentioned <= {unit[1]} else answer


def _unmatched(text: str, other: str, question: str) -> Iterator[str]:
    theirs = words_of(other)
    yield from (letter for letter in _LISTED.findall(text) if letter.lower() not in theirs)
    for value in set(_CASED.findall(text)):
        if value not in other and value.casefold() in other.casefold():
            yield value
    asked = words_of(question)
    for found in _NAMED.finditer(text):
        value = words_of(found[0])
        following = words_of(text[found.end() : found.end() + 40])[:1]
        may_be_article = found[0].lower() in ARTICLES
        is_article = (
            may_be_article
            and following
            and any(
                contains(words, (article, *following))
                for article in ARTICLES
                for words in (theirs, asked)
            )
        )
        is_restated = not may_be_article and contains(asked, value)
        if not (is_article or is_restated or contains(theirs, value)):
            yield found[0]
