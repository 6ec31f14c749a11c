"""Suggests fixes for invalid TOML lines: habits from word processors, spreadsheets and other formats.

Each rule changes one thing, and rules are chained. Only lines that parse are suggested, and no
suggestion is applied automatically.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable
from typing import Final

_LINE_MAX: Final = 1000
"""In characters. A longer line was not typed by hand."""
_DEPTH: Final = 3
"""The most mistakes corrected in one line."""
_STRAIGHT: Final = str.maketrans(
    {
        **dict.fromkeys("\u201c\u201d\u201e\u201f\u00ab\u00bb\u2033", '"'),
        **dict.fromkeys("\u2018\u2019\u201a\u201b\u2032", "'"),
        **dict.fromkeys("\u2212\u2013", "-"),
    }
)
"""Maps typographic quotes and minus signs to ASCII."""
_SET: Final = re.compile(r"""(\s*[\w."'-]+\s*=\s*)(\S.*?)(\s*(?:\#.*)?)""")
"""Key, value, comment."""
_NUMBER: Final = re.compile(r"([+-]?)([\d.][\d.,]*(?<!,))((?:[eE][+-]?\d+)?)")
_GROUPED: Final = re.compile(r"(\d{1,3})(?:[ '_\u00a0\u202f]\d{3})+(?!\d)")
_NOTHING: Final = ("null", "none", "nil")
"""TOML has no null: such a line should be omitted, not quoted as a string."""
_WORDS: Final = {
    **dict.fromkeys(("true", "yes", "on"), "true"),
    **dict.fromkeys(("false", "no", "off"), "false"),
}


def correction(line: str) -> tuple[str, list[str]]:
    """Return a line's problem and its fixes: two if it is ambiguous, none if unknown."""
    if len(line) <= _LINE_MAX:
        for reason, rule in _RULES:
            if found := _applied(rule, line, _DEPTH):
                return reason, found
    return "", []


def _applied(rule: Callable[[str], list[str]], line: str, depth: int) -> list[str]:
    return [
        right
        for written in rule(line)
        if written != line
        for right in _corrected(written.strip(), depth - 1)
    ]


def _corrected(line: str, depth: int) -> list[str]:
    if _is_toml(line):
        return [line]
    if depth:
        for _, rule in _RULES:
            if found := _applied(rule, line, depth):
                return found
    return []


def _is_toml(line: str) -> bool:
    try:
        tomllib.loads(line)
    except (tomllib.TOMLDecodeError, RecursionError):
        return False
    return True


def _value(change: Callable[[str], list[str]]) -> Callable[[str], list[str]]:
    """Turn a rule for values into a rule for lines."""

    def rule(line: str) -> list[str]:
        found = _SET.fullmatch(line)
        return [found[1] + value + found[3] for value in change(found[2])] if found else []

    return rule


def _numbers(text: str) -> list[str]:
    """Return the possible readings of a number with commas, spaces or apostrophes."""
    text = text.translate(_STRAIGHT)
    text = _GROUPED.sub(lambda found: re.sub(r"\D", "", found[0]), text)
    found = _NUMBER.fullmatch(text)
    if not found:
        return []
    sign, digits, exponent = found.groups()
    last = max(digits.rfind(","), digits.rfind("."))
    whole = re.sub(r"\D", "", digits[: max(last, 0)])
    part = digits[last + 1 :]
    decimal = f"{whole.lstrip('0') or 0}.{part or 0}"
    joined = (whole + part).lstrip("0") or "0"
    marks = digits.count(",") + digits.count(".")
    if marks == 0 or re.fullmatch(r"\d{1,3}(,\d{3}){2,}|\d{1,3}(\.\d{3}){2,}", digits):
        read = [joined]
    elif marks > 2 or (marks == 2 and len({*digits} & {*",."}) == 1):
        return []
    elif marks == 1 and digits[last] == "," and len(part) == 3 and whole.strip("0"):
        read = [joined, decimal]  # 20,000 is 20 or 20000, depending on the locale
    else:
        read = [decimal]
    return [sign + number + exponent for number in read]


def _quoted(text: str) -> list[str]:
    if text.lower() in _NOTHING or not (text[0].isalpha() or text[0] in "/~{.\\_"):
        return []
    return [f'"{text}"', f"'{text}'"][:: -1 if "\\" in text or '"' in text else 1][:1]


_RULES: Final[tuple[tuple[str, Callable[[str], list[str]]], ...]] = (
    (
        "quotes and minus signs must be ASCII",
        lambda line: [line.translate(_STRAIGHT)],
    ),
    (
        "numbers use a decimal point and no other separator",
        _value(_numbers),
    ),
    (
        "a boolean is true or false",
        _value(lambda text: [_WORDS[text.lower()]] if text.lower() in _WORDS else []),
    ),
    (
        "a key and its value are separated by =",
        lambda line: [re.sub(r"""^(\s*[\w.-]+)\s*(?::\s*|\s(?=["'\d\[]))""", r"\1 = ", line)],
    ),
    (
        "a \\ starts an escape sequence in double quotes, but not in single quotes",
        _value(lambda text: [re.sub(r'"([^"\']*\\[^"\']*)"', r"'\1'", text)]),
    ),
    ("a line must not end in punctuation", lambda line: [re.sub(r"[;,]\s*$", "", line)]),
    ("a comment begins with #", lambda line: [re.sub(r"(^|\s)(//|;|--)", r"\1#", line, count=1)]),
    (
        "``` is Markdown, not TOML",
        lambda line: [re.sub(r"^\s*```.*", "#", line)],
    ),
    (
        "a table name needs brackets",
        lambda line: [re.sub(r"^(\s*\[[\w.]+)\s*$", r"\1]", line)],
    ),
    (
        "a string needs matching quotes",
        _value(lambda text: [text + text[0]] if text[0] in "\"'" else []),
    ),
    ("a string needs quotes", _value(_quoted)),
)
"""Pairs of a problem and its fix, most general last."""
