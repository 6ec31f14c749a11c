"""Split an answer into words, whole numbers and symbols, in any script."""

from __future__ import annotations

import re
import unicodedata
from typing import Final, TypeAlias

Words: TypeAlias = tuple[str, ...]

_NUMBER: Final = re.compile(
    r"((?:(?<![a-z\d)\]}])-)?"
    r"(?:\d{1,3}(?:[ ']\d{3}(?!\d))+|\d+|(?<![\w.])\.\d+)(?:[.,:/]\d+)*)"
)
_NOTATIONS: Final = (
    re.compile(r"(-?[1-9]\d{0,2}(?:,\d{2,3})*,\d{3})(?:\.(\d+))?"),
    re.compile(r"(-?[1-9]\d{0,2}(?:\.\d{3})+),(\d+)"),
    re.compile(r"(-?[1-9]\d{0,2}(?:\.\d{3}){2,})()"),
    re.compile(r"(-?[\d ']*)(?:[.,](\d+))?"),
)
"""Each matches an integer part and decimals. The first that fits counts."""
AMBIGUOUS_NUMBER: Final = re.compile(r"-?[1-9]\d{0,2}\.\d\d0")
"""`1.200` is as likely to have a thousands separator as a decimal point."""

_STOPS: Final = "。।؟\N{ARABIC FULL STOP}።"
_SENTENCE_END: Final = re.compile(rf"(?<=[.!?])\s+|(?<=[{_STOPS}\n])")
_CLAUSE_END: Final = re.compile(
    rf"[.!?,;:](?=[\s.!?\"'*]|[^\x00-\x7f]|$)|(?<!\d),|,(?!\d)|[{_STOPS}、،؛\n]"
)
_EMPHASIS: Final = re.compile(r"(?<![\w*)])(\*{1,3})(?=\S)([^*\n]+)\1(?![\w*(])")
_TUPLE: Final = re.compile(r"(?:(?<!\\)[(\[]|(?<![\w}^])\{)(?:[^\s()\[\]{}]|(?<=,) )+[)\]}]")
"""A point, an interval, a list or a set. LaTeX's delimiters and arguments are none of these."""
_QUOTES: Final = "\"'`«»“”„「」『』¿¡"
_PLAIN: Final = {
    "\N{MINUS SIGN}": "-",
    "\N{EN DASH}": "-",
    "\N{FRACTION SLASH}": "/",
    "\N{LEFT SINGLE QUOTATION MARK}": "'",
    "\N{RIGHT SINGLE QUOTATION MARK}": "'",
    "\N{ARABIC DECIMAL SEPARATOR}": ".",
    "\N{ARABIC THOUSANDS SEPARATOR}": "'",
}


def words_of(text: str) -> Words:
    """Drop case, spacing, quotes and the punctuation between clauses. Numbers get one notation.

    In Chinese, Japanese and Korean, each character is a word.
    """
    words: list[str] = []
    for clause in clauses_of(text):
        for index, part in enumerate(_NUMBER.split(clause.casefold())):
            words += [_number(part)] if index % 2 else "".join(map(_spaced, part)).split()
    return tuple(words)


def clauses_of(text: str) -> list[str]:
    """Return at least one."""
    return [part for part in _CLAUSE_END.split(normalized(text)) if part.strip()] or [""]


def sentences_of(text: str) -> list[str]:
    """Return at least one."""
    return [part.strip() for part in _SENTENCE_END.split(normalized(text)) if part.strip()] or [""]


def normalized(text: str) -> str:
    """Remove Markdown's emphasis, unify the variants of characters, and space the items of tuples."""
    if not text.isascii():
        # NFKC alone would turn 2² into 22, and 1½ into 11/2.
        text = re.sub("[⁻⁰¹²³⁴-⁹]+", r"^\g<0>", re.sub("[¼-¾⅐-⅞]", r" \g<0>", text))
        text = "".join(
            str(int(char)) if char.isdecimal() else _PLAIN.get(char, char)
            for char in unicodedata.normalize("NFKC", text)
        )
    text = _TUPLE.sub(lambda found: re.sub(r"(?<=\d),(?=\d)", ", ", found[0]), text)
    return _EMPHASIS.sub(r"\2", text)


def is_number(word: str) -> bool:
    return word[-1].isdecimal()


def around(words: Words, part: Words) -> tuple[Words, Words] | None:
    """Return what precedes and follows the last occurrence of `part`, or None without one."""
    before, found, after = f" {' '.join(words)} ".rpartition(f" {' '.join(part)} ")
    return (tuple(before.split()), tuple(after.split())) if found and part else None


def contains(words: Words, part: Words) -> bool:
    return around(words, part) is not None


def _number(text: str) -> str:
    """Times, dates and versions stay as they are, and so do the zeros of `007` and `3.10`."""
    found = next(filter(None, (notation.fullmatch(text) for notation in _NOTATIONS)), None)
    if found is None or AMBIGUOUS_NUMBER.fullmatch(text):
        return text.replace(" ", "")
    whole = re.sub("[ ',.]", "", found[1])
    whole += "" if whole.strip("-") else "0"
    return f"{whole}.{found[2]}" if (found[2] or "").strip("0") else whole


def _spaced(char: str) -> str:
    kind = unicodedata.category(char)[0]
    if kind in "ZC" or char in _QUOTES:
        return " "
    return f" {char} " if kind in "PS" or unicodedata.east_asian_width(char) == "W" else char
