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
_STATEMENT_WORDS: Final = range(5, 16)
_CLAUSE_BREAK: Final = re.compile(r"[,;:.!?]\s|\n| (?:and|or|but) ")
_PUNCTUATION: Final = re.compile(r"[,;.!]\s+")
_SENTENCE_END: Final = re.compile(r"[.!?]\s")
_NEGATION: Final = re.compile(r"\b(?:no|not|never|cannot)\b|n['\N{RIGHT SINGLE QUOTATION MARK}]t\b")
_OPENERS: Final = _ARTICLES | {"i", "it", "our", "that", "they", "this", "we", "you", "your"}
"""Capitalized at the start of a sentence, but not names."""


def is_right(expected: str, answer: str, prompt: str = "") -> bool:
    """Tell whether an answer repeats the expected one, or states its value in other words."""
    if "</think>" in expected and "</think>" not in answer and "<think>" not in expected:
        return False  # the prompt has opened the reasoning, and the model has not finished it
    expected = final_part(expected)
    answer = final_part(answer)
    forms = [expected]
    # An answer that continues differently from the remark might contradict it.
    if (main := _without_remark(expected, prompt)) and _breaks(answer) <= _breaks(main):
        forms.append(main)
    return any(
        _repeats(_normalized(form), _normalized(answer)) or _rewords(form, answer, prompt)
        for form in forms
    )


def _without_remark(expected: str, prompt: str) -> str | None:
    """Remove a short closing remark, which has no number, name or negation, from a stated value."""
    if len(expected.split()) > 2 * _STATEMENT_WORDS[-1] or has_final_number(expected):
        return None
    given = _phrase(prompt)
    for found in _PUNCTUATION.finditer(expected):
        main = expected[: found.start()]
        remark = expected[found.start() :]
        if (
            len(main.split()) in _STATEMENT_WORDS
            and any(_phrase(key) not in given for key in _keys(main.split()))
            and not any(_keys(sentence.split()) for sentence in _SENTENCE_END.split(remark))
            and not _NEGATION.search(_normalized(remark))
        ):
            return main
    return None


def _breaks(text: str) -> int:
    return len(_CLAUSE_BREAK.findall(text))


def _repeats(expected: str, answer: str) -> bool:
    """Compare final numbers if `expected` has one, and otherwise look for its words in `answer`."""
    if stated := _FINAL_NUMBER.findall(expected) or _only_number(expected):
        given = _FINAL_NUMBER.findall(answer) or re.findall(_NUMBER, answer)
        return bool(given) and _value(given[-1]) == _value(stated[-1])
    wanted = _words(expected)
    words = _words(answer)
    if not wanted:
        return expected == answer
    if len(wanted) == 1 and _CHOICE.fullmatch(wanted[0]):
        return words[:1] == wanted
    if wanted[0] in _ARTICLES and len(wanted) > 1:
        del wanted[0]
    return _padded(wanted) in _padded(words)


def _rewords(expected: str, answer: str, prompt: str) -> bool:
    """Compare numbers and names in a short statement that ends in one that the prompt lacks."""
    terms = expected.split()
    if len(terms) not in _STATEMENT_WORDS or _CLAUSE_BREAK.search(expected):
        return False
    if _has_digit(terms[-2]) and not _is_key(terms[-1]):  # a number and its unit
        terms[-2:] = [" ".join(terms[-2:])]
    given = _phrase(prompt)
    if has_final_number(expected) or not _is_key(terms[-1]) or _phrase(terms[-1]) in given:
        return False
    if len({bool(_NEGATION.search(_normalized(text))) for text in (expected, answer)}) > 1:
        return False
    known = given + _phrase(expected)
    if any(_is_key(term) and _phrase(term) not in known for term in answer.split()):
        return False
    rest = _phrase(answer)
    for key in (phrase for phrase in map(_phrase, _keys(terms)) if phrase not in given):
        _, found, after = rest.partition(key)
        if not found:
            return False
        rest = f" {after}"
    return True


def _keys(terms: list[str]) -> list[str]:
    """Return a sentence's numbers and names. Its first word is capitalized whether it is a name or not."""
    return [t for index, t in enumerate(terms) if _has_digit(t) or (index and _is_key(t))]


def _is_key(term: str) -> bool:
    """Tell whether a word is a number, a code or a name."""
    return _has_digit(term) or (term[0].isupper() and term.casefold() not in _OPENERS)


def _has_digit(term: str) -> bool:
    return any(map(str.isdigit, term))


def _phrase(text: str) -> str:
    return _padded(_words(_normalized(text)))


def _padded(words: list[str]) -> str:
    """Put a space around each word, so that a search finds only whole ones."""
    return f" {' '.join(words)} "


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
