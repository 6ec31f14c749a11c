"""A shard's text as one flat file, in which any block can be read without parsing the shard again."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from murmura.protocols.run.shard_list import READER, format_of
from murmura.swarm.inputs.data.errors import ContentError
from murmura.swarm.inputs.data.parser_process import Parser
from murmura.swarm.inputs.data.shards.readers import SEPARATOR
from murmura.swarm.runtime.state.files import replacing, write_all

_SEARCH_BYTES: Final = 64
_BOUNDARIES: Final = (re.compile(rb"(?<=\0)| "), re.compile(rb"[^\x80-\xbf]"))
"""Text is split between words if possible, and else between characters."""


def extract(
    source: Path,
    target: Path,
    *,
    name: str,
    column: str,
    growing: Callable[[int], None],
    encoding: str = "",
    reader: int = READER,
) -> int:
    """Write a shard's documents, and count its rows without text. Raises UnreadableError, OSError.

    Args:
      name: the shard's name in the list, which gives its format.
      growing: called with the target's next size. It may raise.
    """
    is_json = "json" in format_of(name)
    if reader == 1:
        form = "jsonl-shard" if is_json else "parquet-shard"
    else:
        form = "json-shard" if is_json else "table-shard"
    size = unusable = 0
    with (
        Parser("murmura.swarm.inputs.data.shards.readers") as parser,
        closing(parser.pieces(source, form, encoding=encoding, column=column)) as pieces,
        replacing(target) as file,
    ):
        for piece in pieces:
            if piece.startswith(SEPARATOR):
                if not piece[1:].isdecimal():
                    raise ContentError(piece[1:])
                unusable = int(piece[1:])
                continue
            raw = piece.encode()
            growing(size := size + len(raw))
            write_all(file, raw)
    return unusable


def read_parts(path: Path, parts: range, count: int, *, bytes_max: int) -> str:
    """Return some of a text's `count` equal parts. Adjacent ranges never overlap. Raises OSError."""
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        start, end = (
            _boundary(file.fileno(), size * at // count) for at in (parts.start, parts.stop)
        )
        raw = os.pread(file.fileno(), min(bytes_max, max(0, end - start)), start)
    return raw.decode("utf-8", "ignore")


def _boundary(descriptor: int, offset: int) -> int:
    """Return a place to split near an offset. It never decreases as the offset grows."""
    start = offset - offset % _SEARCH_BYTES
    nearby = os.pread(descriptor, _SEARCH_BYTES, start)
    if not offset or offset == start + len(nearby):
        return offset
    found = (match for boundary in _BOUNDARIES if (match := boundary.search(nearby)))
    return start + next((match.start() for match in found), 0)
