"""The shards of a corpus. A run stores the hash of this list, which in turn verifies each shard."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.run.files import FILE_BYTES_MAX, NamedFile

SHARD_LIST_BYTES_MAX: Final = 32 << 20
"""About 250,000 shards."""
READER: Final = 2
"""The `data.reader` of new runs."""
FIRST_FORMATS: Final = ("parquet", "jsonl", "jsonl.gz", "jsonl.zst", "json.gz", "json.zst")
"""Those of reader 1."""
FORMATS: Final = (
    *("parquet", "parquet.gzip", "pq", "arrow"),
    *(
        name + compression
        for name in ("jsonl", "json", "ndjson")
        for compression in ("", ".gz", ".zst", ".zstd", ".bz2", ".xz")
    ),
)
"""File name endings."""
_LINE: Final = re.compile(r"([0-9a-f]{64}) ([1-9][0-9]{0,13}) (.+)")
_NAME_MAX: Final = 512


def format_of(name: str) -> str:
    """Return one of `FORMATS`, or an empty string."""
    return next((ending for ending in FORMATS if name.lower().endswith(f".{ending}")), "")


def is_shard_name(name: str) -> bool:
    """Tell whether this is the relative path of a shard that cannot leave its directory."""
    is_plain = len(name) <= _NAME_MAX and name.isprintable() and "\\" not in name
    is_visible = all(part[:1] not in ("", ".") for part in name.split("/"))
    return is_plain and is_visible and bool(format_of(name))


def distinct(shards: Iterable[NamedFile]) -> tuple[NamedFile, ...]:
    """Sort shards by name, and keep one of each content: a copy would repeat its tokens."""
    by_hash = {shard.sha256: shard for shard in sorted(shards, reverse=True)}
    return tuple(sorted(by_hash.values()))


def shards_untrusted(raw: bytes, sha256: str) -> tuple[NamedFile, ...]:
    """Parse what `protocols.run.files.list_of` wrote. Raises RemoteProtocolError."""
    if len(raw) > SHARD_LIST_BYTES_MAX or hashlib.sha256(raw).hexdigest() != sha256:
        raise RemoteProtocolError("these bytes are not the shard list that was asked for")
    shards = []
    for line in raw.decode("utf-8", "replace").removesuffix("\n").split("\n"):
        match = _LINE.fullmatch(line)
        if match is None or int(match[2]) > FILE_BYTES_MAX or not is_shard_name(match[3]):
            raise RemoteProtocolError(f"the shard list has the invalid entry {line[:160]!a}")
        shards.append(NamedFile(match[3], int(match[2]), match[1]))
    if len({shard.sha256 for shard in shards}) != len(shards):
        raise RemoteProtocolError("the shard list has the same shard twice")
    return tuple(shards)
