"""Split a document into passages without holding all of it in memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from murmura.swarm.inputs.data.errors import UnreadableError
from murmura.swarm.inputs.data.examples.example import TEXT_MAX, Passage

PASSAGE_MAX: Final = 1 << 16
"""Characters."""


def passages_of(pieces: Iterable[str]) -> Iterator[Passage]:
    """Yield passages that concatenate to the document, less its trailing whitespace.

    They end at line ends, or before a space in a longer line, regardless of where the pieces end.
    """
    text = ""
    for piece in pieces:
        text += piece
        if piece.strip():
            start, end = 0, len(text.rstrip())
            while end - start > PASSAGE_MAX:
                window = text[start : start + PASSAGE_MAX]
                length = window.rfind("\n") + 1 or max(window.rfind(" "), 0) or PASSAGE_MAX
                yield Passage(window[:length], continues=True)
                start += length
            text = text[start:]
        elif len(text) > TEXT_MAX:
            raise UnreadableError(f"has {TEXT_MAX >> 20} MiB of consecutive whitespace")
    if text := text.rstrip():
        yield Passage(text)
