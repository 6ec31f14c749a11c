r"""Find the result that a solution marks: `\boxed{72}`, `#### 72` or `The answer is 72.`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from murmura.swarm.training.answers.lexicon import LIMITING
from murmura.swarm.training.answers.words import clauses_of, sentences_of, words_of

_BOX: Final = "\\boxed{"
_NEARBY_WORDS: Final = 3
_HASHES: Final = re.compile(r"#### ?([-$]*\d[\d.,/ ]*|[A-J])$", re.MULTILINE)
_CONCLUSION: Final = re.compile(
    r"(?:(?:(?:so|thus|therefore|hence),? )?(?:the )?(?:final |correct )?answer(?: is:?|:) "
    r"|(?:所以|因此)?,?(?:最[终終]|[计計]算)?(?:答案|[结結]果)(?:[是为為は]:?|:))(.+?)(?:です)?。?",
    re.IGNORECASE,
)


def marked_result(text: str, *, is_reference: bool = False) -> str | None:
    """Return None if there is no mark, or if the words beside it may deny it.

    Several different results are returned as a list, which equals none of them.

    Args:
      is_reference: the text is a dataset's, where `####` before the last line is a heading.
    """
    marks = list(_boxes(text))
    start = text.rfind("\n") + 1 if is_reference else 0
    marks += [(found.start(), found.end(), found[1]) for found in _HASHES.finditer(text, start)]
    if concluded := _CONCLUSION.fullmatch(sentences_of(text)[-1]):
        if not marks:
            return concluded[1]
        if _BOX not in concluded[1]:
            marks.append((len(text), len(text), concluded[1]))
    if not marks:
        return None
    start, end, _ = max(marks)
    before = words_of(clauses_of(text[:start] + "$")[-1].rstrip("$\\(["))[-_NEARBY_WORDS:]
    if not is_reference and LIMITING.intersection((*before, *words_of(text[end:]))):
        return None
    return "; ".join(dict.fromkeys(result.strip().removesuffix(".") for _, _, result in marks))


def _boxes(text: str) -> Iterator[tuple[int, int, str]]:
    """Yield the start, the end and the content of each outermost box."""
    depth = start = 0
    for found in re.finditer(r"\\boxed\{|\\[{}]|[{}]", text):
        if found[0] == _BOX or (depth and found[0] == "{"):
            start = start if depth else found.start()
            depth += 1
        elif depth and found[0] == "}":
            depth -= 1
            if not depth:
                yield start, found.end(), text[start + len(_BOX) : found.start()]
