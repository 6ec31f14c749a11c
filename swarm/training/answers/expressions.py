"""Compare arithmetic expressions, in plain text or LaTeX, by value.

The text is untrusted. Its length and the size of every intermediate value are bounded, so no
timeout is needed. Expressions with variables are compared at a few points.

`math-verify` does not fit: its timeout works only on the main thread, and it accepts `5%` for `5`,
`5 km` for `5 cm`, and `not 72` for `72`.
"""

from __future__ import annotations

import decimal
import random
import re
from collections import deque
from decimal import Decimal
from typing import Final

from murmura.swarm.training.answers.words import AMBIGUOUS_NUMBER, is_number, normalized, words_of

_CHARACTERS_MAX: Final = 200
_CONTEXT: Final = decimal.Context(
    prec=150,
    Emin=-40,
    Emax=40,
    traps=[decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow, decimal.Subnormal],
)
_TOLERANCE: Final = Decimal("1e-100")
"""Above the rounding error of the largest value, and far below the smallest."""
_SIGNS: Final = ((1, 1), (-1, -1), (1, -1), (-1, 1))
"""At each point, those of the variables with an even and an odd code."""
_REWRITES: Final = (
    (r"\\(?:left|right)\b|\\[,;!()\[\]]|\\?\$", ""),
    (r"\{,\}", ","),
    (r"\\%", "%"),
    (r"\\(?:text|textbf|mathrm|mathbf)\{([^{}]*)\}", r"\1"),
    (r"\\[dt]frac", r"\\frac"),
    (r"\\frac ?(\d)(\d)", r"\\frac{\1}{\2}"),
    (r"\\(?:cdot|times)(?![a-z])|[·\N{MULTIPLICATION SIGN}]", "*"),
    (r"\\div|÷", "/"),
    (r"\*\*", "^"),
    (r"\\?sqrt", "√"),
    (r"\\pi(?![a-z])", "π"),
)
_MIXED_NUMBER: Final = re.compile(r"(?<![\d.^])(\d+)( ?\\frac\{\d+\}\{\d+\}| \d+/\d+)")
_TOKEN: Final = re.compile(r"\d*\.?\d+|\\[a-zA-Z]+|[a-zA-Z]{3,}|\S")
_CLOSERS: Final = {"(": ")", "{": "}"}


def without_markup(text: str) -> str:
    """Remove the parts of LaTeX that only affect the layout."""
    text = normalized(text)
    for pattern, replacement in _REWRITES:
        text = re.sub(pattern, replacement, text)
    return text.strip().removesuffix(".")


def are_equal(first: str, second: str) -> bool | None:
    """Return None if either has no value."""
    ours = _values(first)
    theirs = _values(second)
    if not (ours and theirs):
        return None
    if any(abs(ours[point] - theirs[point]) > _TOLERANCE for point in ours.keys() & theirs.keys()):
        return False
    return True if ours.keys() == theirs.keys() else None


def _values(text: str) -> dict[int, Decimal]:
    """Evaluate at each point where the expression is defined."""
    if len(text) > _CHARACTERS_MAX:
        return {}
    text = without_markup(text)
    if len(words := words_of(text)) == 1 and is_number(words[0]) and not re.search("[!?]", text):
        text = words[0]
        if AMBIGUOUS_NUMBER.fullmatch(text) or re.match(r"0\d|.*/.*/", text):  # or a code or date
            return {}
    tokens = _TOKEN.findall(_MIXED_NUMBER.sub(r"(\1+\2)", text))
    values = {}
    for point in range(len(_SIGNS)):
        try:
            with decimal.localcontext(_CONTEXT):
                values[point] = _Evaluation(tokens, point).until("")
        except (ArithmeticError, IndexError, RecursionError, ValueError):
            continue
    return values


class _Evaluation:
    """A recursive-descent parser that computes as it reads."""

    def __init__(self, tokens: list[str], point: int) -> None:
        self._tokens = deque([*tokens, ""])
        self._point = point

    def until(self, closer: str) -> Decimal:
        value = self._product()
        while self._tokens[0] in ("+", "-"):
            value += self._product()
        if not self._takes(closer):
            raise ValueError("unbalanced brackets")
        return value

    def _product(self) -> Decimal:
        value = self._power()
        while self._tokens[0] not in ("+", "-", ")", "}", ""):
            if is_number(self._tokens[0]):
                raise ValueError("a number without an operator")
            if self._takes("/"):
                value /= self._power()
            else:
                self._takes("*")
                value *= self._power()
        return value

    def _power(self) -> Decimal:
        if self._takes("-"):
            return -self._power()
        self._takes("+")
        base = self._atom()
        return base ** self._power() if self._takes("^") else base

    def _atom(self) -> Decimal:
        token = self._tokens.popleft()
        if token in _CLOSERS:
            return self.until(_CLOSERS[token])
        if token == r"\frac":
            return self._atom() / self._atom()
        if token == "√":
            return self._atom().sqrt()
        if is_number(token):
            return +Decimal(token)
        if re.fullmatch("[a-zA-Zπ]", token):
            size = Decimal(1 + random.Random(f"{self._point}{token}").random())
            return size * _SIGNS[self._point][ord(token) % 2]
        raise ValueError("not arithmetic")

    def _takes(self, token: str) -> bool:
        if found := self._tokens[0] == token:
            self._tokens.popleft()
        return found
