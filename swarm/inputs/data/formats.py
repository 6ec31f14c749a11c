"""Detects a file's format from its first bytes, or else its name. Errors suggest an alternative."""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import BinaryIO, Final, Literal, TypeAlias, cast

from murmura.swarm.inputs.data.encodings import encodings_of
from murmura.swarm.inputs.data.errors import UnreadableError

Format: TypeAlias = Literal["plain", "csv", "jsonl", "json", "html", "docx", "pdf", "parquet"]

HEAD_BYTES: Final = 8192
"""Enough to detect the format. Git searches as far for zero bytes."""
_PDF_MARK_WITHIN: Final = 1024
"""Some programs write a few lines before the PDF marker, and PDF readers search this far."""
LFS_POINTER: Final = b"version https://git-lfs."
LFS_PROBLEM: Final = "is a Git LFS pointer: fetch its content with `git lfs pull`"
_GZIP: Final = b"\x1f\x8b"
_PARQUET: Final = b"PAR1\x15"
_MARKUP: Final = ("<!doctype html", "<html")

_REFUSED_STARTS: Final = (
    (b"{\\rtf", "is RTF, which is not supported: save it as .docx or as text"),
    (
        b"\xd0\xcf\x11\xe0",
        "is in an old Office format, which is not supported: save it as .docx or as text",
    ),
    (b"BZh91AY&SY", "is compressed with bzip2: unpack it first"),
    (b"\xfd7zXZ", "is compressed with xz: unpack it first"),
    (b"\x28\xb5\x2f\xfd", "is compressed with zstd: unpack it first"),
    (b"7z\xbc\xaf", "is an archive: unpack it first"),
    (b"Rar!\x1a", "is an archive: unpack it first"),
    (_GZIP, "is compressed twice: unpack it first"),
)
_REFUSED_NAMES: Final = {
    **dict.fromkeys((".xlsx", ".ods"), "is a spreadsheet: save it as .csv"),
    **dict.fromkeys(
        (".odt", ".epub", ".pptx", ".pages"), "is not supported: save it as .docx or as text"
    ),
    **dict.fromkeys((".xml", ".svg", ".fb2"), "is XML, whose markup is not text: save it as text"),
    **dict.fromkeys((".eml", ".mbox", ".mht", ".mhtml"), "is MIME-encoded mail: save it as text"),
    **dict.fromkeys(
        (".json", ".ipynb"), "is one JSON value: save it as .jsonl, one object per line"
    ),
    **dict.fromkeys((".tar", ".zip"), "is an archive: unpack it first"),
}
_BY_NAME: Final[dict[str, Format]] = {
    ".csv": "csv",
    ".tsv": "csv",
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".html": "html",
    ".htm": "html",
    ".xhtml": "html",
}


@contextmanager
def opened(path: Path) -> Iterator[BinaryIO]:
    """Open a file, decompressing a .gz. The stream is seekable, though slowly if compressed."""
    with path.open("rb") as file:
        if file.peek(2)[:2] != _GZIP:
            yield file
            return
        with gzip.GzipFile(fileobj=file) as unpacked:
            yield cast("BinaryIO", unpacked)


def format_of(name: str, head: bytes, *, lists: bool = False) -> Format:
    """Return a file's format. Raises UnreadableError if it is unsupported.

    Args:
      name: The file name with its extension. For a .gz, the inner extension counts.
      head: The first HEAD_BYTES, decompressed.
      lists: Whether the caller can also read a single JSON value.
    """
    ending = PurePosixPath(name.lower().removesuffix(".gz")).suffix
    if lists and ending == ".json":
        return "json"
    if head.startswith(b"%PDF-") or (ending == ".pdf" and b"%PDF-" in head[:_PDF_MARK_WITHIN]):
        return "pdf"
    if head.startswith(_PARQUET):
        return "parquet"
    if ending in _REFUSED_NAMES:
        raise UnreadableError(_REFUSED_NAMES[ending])
    if head.startswith(b"PK\x03\x04"):
        if ending in (".docx", ".docm", ".dotx"):
            return "docx"
        raise UnreadableError("is an archive: unpack it first")
    for start, problem in _REFUSED_STARTS:
        if head.startswith(start):
            raise UnreadableError(problem)
    return _text_format(ending, head)


def _text_format(ending: str, head: bytes) -> Format:
    encoding = encodings_of(head)[0]
    start = head.decode(encoding, "ignore")
    if "\0" in start:
        raise UnreadableError("is not text: it contains NUL bytes")
    if ending in _BY_NAME:
        return _BY_NAME[ending]
    start = start.lstrip().lower()
    if start.startswith("<?xml"):
        return "html" if "<html" in start else _refuse_xml()
    return "html" if start.startswith(_MARKUP) else "plain"


def _refuse_xml() -> Format:
    raise UnreadableError(_REFUSED_NAMES[".xml"])
