"""The journal: a bounded, append-only file of decided records, with each step's members and microbatches.

An entry is the msgpack array `[crc32, bytes of the record]`. Releases before 0.11 wrote the bare record.
"""

from __future__ import annotations

import errno
import logging
import os
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgpack

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Record
from murmura.protocols.schema import decode, encode

log = logging.getLogger(__name__)

JOURNAL: Final = "records.msgpack"
"""The file of decided records, in the run's directory."""
JOURNAL_BYTES_MAX: Final = 64 * 1024 * 1024
"""At about 500 bytes per record, this holds over 100,000 steps. The older half is then dropped."""


class Journal:
    """Appends whole records to a file. Not thread-safe."""

    def __init__(self, path: Path, *, bytes_max: int = JOURNAL_BYTES_MAX) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._is_whole = False

    def append(self, record: Record) -> None:
        """Write one record, or raise OSError and write nothing of it, as on a full disk."""
        if not self._is_whole and self._path.exists():
            # A record truncated by a crash would hide all later ones.
            os.truncate(self._path, _last_span(self._path)[1])
        self._is_whole = True
        if self._path.exists() and self._path.stat().st_size > self._bytes_max // 2:
            self._path.replace(self._path.with_suffix(".old"))
        body = msgpack.packb(encode(record))
        data = msgpack.packb((zlib.crc32(body), body))
        with self._path.open("ab", buffering=0) as file:
            before = file.tell()
            if file.write(data) != len(data):  # a full disk writes only what fits
                file.truncate(before)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def put_aside(self) -> None:
        """Set the files of an abandoned history aside, and start an empty journal. Like all journaling, this is best effort."""
        self._is_whole = False
        for path in (self._path, self._path.with_suffix(".old")):
            with suppress(OSError):
                path.replace(path.with_suffix(f"{path.suffix}.given-up"))


def stored_record(folder: Path) -> Record | None:
    """Return the newest record in a run's directory, if it is readable. Blocks."""
    try:
        return last_record(folder / JOURNAL)
    except OSError:
        return None


def last_record(path: Path) -> Record | None:
    """Return the newest intact record kept at `path`. Raises OSError."""
    begins, ends = _last_span(path) if path.exists() else (0, 0)
    if begins == ends:
        return None
    with path.open("rb") as file, suppress(ValueError):
        file.seek(begins)
        return _record_in(msgpack.unpackb(file.read(ends - begins)))
    return next(iter(deque(read_journal(path), maxlen=1)), None)


def last_stage(path: Path, peer: PeerID) -> int | None:
    """Return the stage that a peer hosted last, as far as the journal is readable. A spare has none."""
    stage = None
    with suppress(OSError):
        for record in read_journal(path):
            if (member := record.view.find(peer)) is not None:
                stage = None if member.is_spare else member.stage
    return stage


def _last_span(path: Path) -> tuple[int, int]:
    """Return the start and end offsets of the last complete record at `path`. It scans about 100 MB/s."""
    begins = ends = 0
    with path.open("rb") as file:
        unpacker = msgpack.Unpacker(file)
        with suppress(msgpack.OutOfData, ValueError):  # ValueError: not msgpack at all
            while True:
                unpacker.skip()
                begins = ends
                ends = unpacker.tell()
    return begins, ends


def read_journal(path: Path) -> Iterator[Record]:
    """Yield the intact records kept at `path`, oldest first. Raises OSError."""
    for part in (path.with_suffix(".old"), path):
        if part.exists():
            yield from _intact_records(part)


def _intact_records(path: Path) -> Iterator[Record]:
    damaged = 0
    with path.open("rb") as file:
        try:
            for entry in msgpack.Unpacker(file):
                try:
                    yield _record_in(entry)
                except ValueError:
                    damaged += 1
        except ValueError:
            log.warning("the journal cannot be read to its end: path=%s", path)
    if damaged:
        log.warning("skipping damaged entries of the journal: path=%s count=%d", path, damaged)


def _record_in(entry: Any) -> Record:
    """Raises ValueError."""
    match entry:
        case [checksum, bytes(body)] if checksum == zlib.crc32(body):
            return decode(Record, msgpack.unpackb(body))
        case _:
            return decode(Record, entry)
