"""Determines a text's encoding: from its BOM, as the only one possible, or from the run file.

There is no statistical detection, because its result, and so the hash, would vary between versions.
"""

from __future__ import annotations

import codecs
import io
from collections.abc import Iterator
from typing import Final, get_args

from murmura.protocols.run.data import CodePage
from murmura.swarm.inputs.data.errors import ENCODING_HINT, UnreadableError

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
"""UTF-32 BOMs come first, because one of them starts with a UTF-16 BOM."""
_SAMPLES: Final = {
    "cp1252": "Western Europe",
    "cp1250": "Central Europe",
    "cp1251": "Cyrillic",
    "cp1253": "Greek",
    "cp1254": "Turkish",
    "cp932": "Japanese",
    "gb18030": "Chinese",
    "mac-roman": "old Macs",
}
"""The encodings suggested to the user. A run accepts a few more."""
_WORD_BYTES_MAX: Final = 40


def encodings_of(head: bytes, named: str = "") -> tuple[str, ...]:
    """Return the candidate encodings of a text starting with `head`. The first that decodes it wins.

    Args:
      named: The run's encoding for non-Unicode text.
    """
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return (encoding,)
    for first, encoding in ((0, "utf-16-le"), (1, "utf-16-be")):
        if _is_wide(head[first::2], head[1 - first :: 2]):
            return (encoding,)
    return ("utf-8", named) if named else ("utf-8",)


def declared(label: str) -> str:
    """Return the encoding for a web page's charset label, or "" if runs do not support it."""
    name = label.strip().lower()
    # As in browsers: pages that declare latin-1 or ASCII are really Windows-1252.
    if name in ("iso-8859-1", "latin1", "latin-1", "us-ascii", "ascii"):
        return "cp1252"
    try:
        wanted = codecs.lookup(name).name
    except (LookupError, ValueError):
        return ""
    return next(
        (page for page in get_args(CodePage) if page and codecs.lookup(page).name == wanted), ""
    )


def ways_to_read(raw: bytes, at: int) -> str:
    """Show the non-UTF-8 word at this offset in each common code page, so the user can choose."""
    start = max(raw.rfind(b" ", 0, at), raw.rfind(b"\n", 0, at), at - _WORD_BYTES_MAX) + 1
    ends = [end for end in (raw.find(b" ", at), raw.find(b"\n", at)) if end > 0]
    word = raw[start : min([*ends, at + _WORD_BYTES_MAX])].strip()
    pages: dict[str, list[str]] = {}
    for page, where in _SAMPLES.items():
        try:
            read = word.decode(page)
        except UnicodeDecodeError:
            continue
        if read.isprintable():
            pages.setdefault(read, []).append(f"{page} ({where})")
    return "; ".join(f"{read!r} in {' or '.join(names)}" for read, names in pages.items())


def _is_wide(low: bytes, high: bytes) -> bool:
    """Return whether these bytes are Latin text in UTF-16. Other scripts need a BOM to be detected."""
    return (
        bool(low)
        and high.count(0) * 2 > len(high)
        and all(byte >= 0x20 or byte in b"\t\n\r" for byte in low)
    )


_BLOCK: Final = 1 << 16


def decoding_problem(problem: UnicodeDecodeError, encodings: tuple[str, ...]) -> str:
    """Explain why none of the encodings fits, given the error of the first."""
    if encodings[0] != "utf-8":
        return f"is marked as {encodings[0].upper()} but cannot be decoded: {problem.reason}"
    if len(encodings) > 1:
        return f"is neither UTF-8 nor {encodings[1]}"
    ways = ways_to_read(problem.object, problem.start)
    return f"is not UTF-8: {ENCODING_HINT}" + (f"; a sample word reads {ways}" if ways else "")


def plain_blocks(stream: io.TextIOWrapper) -> Iterator[str]:
    """Yield a text file in blocks. Raises UnreadableError if it is binary."""
    while block := stream.read(_BLOCK):
        if "\0" in block:
            raise UnreadableError("is not text: it contains NUL bytes")
        yield block
