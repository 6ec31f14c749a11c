"""Tell whether a text states a value and adds nothing to it."""

from __future__ import annotations

import itertools
import unicodedata
from string import ascii_lowercase

from murmura.swarm.training.answers.lexicon import (
    ARTICLES,
    CHOICES,
    CURRENCIES,
    DEFINITE_ARTICLES,
    LIMITING,
    LINKING,
    PRONOUNS,
)
from murmura.swarm.training.answers.words import Words, around, contains, is_number


def states(text: Words, value: Words, asked: Words) -> bool:
    """Tell whether the text has the value, and otherwise only linking words and the question's."""
    if (found := around(text, value)) is None:
        return False
    before, after = found
    if len(value) == 1 and is_number(value[0]):
        before, after = (tuple(word for word in side if word not in CURRENCIES) for side in found)
    is_choice = len(value) == 1 and value[0] in CHOICES
    if any(map(_is_letter, (*before, *after) if is_choice else after[-1:])):  # as in "vitamin A"
        return False
    # One foreign word may be part of a name, as in "El Salvador".
    is_lone = len(extra := (*before, *after)) == 1 and extra[0].isascii()
    languages = [_language_of(asked)] if is_lone else LINKING
    if is_choice or contains(asked, value):  # the question lists the wrong options too
        asked = ()
    for linking in languages:
        sides = [[word for word in side if word not in linking] for side in (before, after)]
        if not any(sides):
            return True
        if all(_is_in_order(side, asked) for side in sides) and _keeps_conditions(text, asked):
            return True
    return False


def shortens(text: Words, expected: Words, asked: Words) -> bool:
    """Tell whether the text omits only an article, the subject, or what `states` may add."""
    if not key_words(text, asked):
        return False
    article, *rest = expected
    if article in ARTICLES and states(text, tuple(rest), asked):
        return True
    if (
        text[0] in PRONOUNS
        and article in DEFINITE_ARTICLES
        and expected[1 - len(text) :] == text[1:]
    ):
        subject = expected[1 : 1 - len(text)]
        if len(text) > 2 and all(map(_is_plain, subject)):
            return len(subject) == 1 or contains(asked, subject)
    return CURRENCIES.intersection(expected) <= set(text) and states(expected, text, asked)


def key_words(text: Words, asked: Words) -> set[str]:
    """Return the words that tell something new."""
    return set(text).difference(asked, _language_of(text))


def _language_of(text: Words) -> frozenset[str]:
    """Return the linking words of which the text has most. A tie goes to English."""
    return max(LINKING, key=lambda linking: len(linking.intersection(text)))


def _is_in_order(words: list[str], asked: Words) -> bool:
    remaining = iter(asked)
    return all(word in remaining for word in words)


def _keeps_conditions(text: Words, asked: Words) -> bool:
    """A restated question keeps each negation, comparison, number and symbol, with the next word."""
    pairs = {*itertools.pairwise(text), *((word, "") for word in text)}
    return all(pair in pairs for pair in itertools.pairwise((*asked, "")) if not _is_plain(pair[0]))


def _is_plain(word: str) -> bool:
    return word not in LIMITING and unicodedata.category(word[0])[0] == "L"


def _is_letter(word: str) -> bool:
    return len(word) == 1 and word in ascii_lowercase
