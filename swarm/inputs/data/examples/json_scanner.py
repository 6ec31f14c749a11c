"""Step through JSON of any length, decoding one value at a time and counting lines."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final, TextIO

from murmura.swarm.inputs.data.errors import UnreadableError
from murmura.swarm.inputs.data.tables import LINE_MAX

_BLOCK: Final = 1 << 16
_LOOKAHEAD: Final = 16
"""A number, keyword or escape this close to the end of the buffer may be incomplete."""
_TOKEN: Final = re.compile(r"[^\s\ufeff]")
_DECODER: Final = json.JSONDecoder()


class Scanner:
    """A position in a stream of JSON. Its methods raise UnreadableError."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._text = ""
        self._at = 0
        self.line = 1

    def peek(self) -> str:
        """Skip whitespace and return the next character, or "" at the end."""
        while not (token := _TOKEN.search(self._text, self._at)):
            self._advance(len(self._text))
            if not self._fill():
                return ""
        self._advance(token.start())
        return token[0]

    def expect(self, character: str) -> None:
        """Consume this character."""
        if (found := self.peek()) != character:
            raise self._invalid(
                f"has {found!r} instead of {character!r}" if found else "is truncated"
            )
        self._at += 1

    def entries(self, opening: str, closing: str) -> Iterator[int]:
        """Stop before each entry of a list or object, for the caller to consume, and yield its number."""
        self.expect(opening)
        number = 0
        while self.peek() != closing:
            number += 1
            yield number
            if self.peek() != closing:
                self.expect(",")
        self.expect(closing)

    def value(self) -> Any:
        """Consume and return the next value."""
        self.peek()
        while True:
            try:
                value, end = _DECODER.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                unterminated = error.msg.startswith("Unterminated")
                if (unterminated or self._is_near_end(error.pos)) and self._fill():
                    continue
                if unterminated or not self._text[error.pos :].strip():
                    raise self._invalid("is truncated") from error
                raise self._invalid(self._cause(error)) from error
            except (ValueError, RecursionError) as error:
                raise self._invalid("is nested too deeply or has too long a number") from error
            if not (self._is_near_end(end) and self._fill()):
                self._advance(end)
                return value

    def _cause(self, error: json.JSONDecodeError) -> str:
        below = self._text.count("\n", self._at, error.pos)
        if not below and self._text[error.pos] == "\n":
            return "is truncated, or has a line break inside a string"
        where = (
            f"starts a value that fails in line {self.line + below}" if below else "has an error"
        )
        return f"{where} ({error.msg.removesuffix(' at')})"

    def _is_near_end(self, position: int) -> bool:
        return position + _LOOKAHEAD > len(self._text)

    def _fill(self) -> bool:
        """Double the unread text, which keeps retries linear. Return False at the end."""
        unread = len(self._text) - self._at
        if unread >= LINE_MAX:
            raise UnreadableError(
                f"has a row of more than {LINE_MAX >> 20} MiB in line {self.line}"
            )
        if block := self._stream.read(min(max(_BLOCK, unread), LINE_MAX - unread)):
            self._text = self._text[self._at :] + block
            self._at = 0
        return bool(block)

    def _advance(self, position: int) -> None:
        self.line += self._text.count("\n", self._at, position)
        self._at = position

    def _invalid(self, problem: str) -> UnreadableError:
        return UnreadableError(f"is not valid JSON: line {self.line} {problem}")
