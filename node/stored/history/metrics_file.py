"""A run's metrics as JSON Lines. All methods block."""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Final

from murmura.node.machine.host.files import write_atomically
from murmura.node.stored.history.timeline import Record, Timeline
from murmura.protocols.schema import SchemaError, decode, encode

log = logging.getLogger(__name__)

METRICS_FILE: Final = "metrics.jsonl"
_KEYS: Final = frozenset(item.name for item in fields(Record))


class MetricsFile:
    def __init__(self, folder: Path) -> None:
        self.path = folder / METRICS_FILE

    def read(self) -> Timeline:
        """Skip damaged lines, such as one cut short by a crash. Raises OSError."""
        timeline = Timeline()
        skipped = 0
        if not self.path.exists():
            return timeline
        with self.path.open("rb") as file:
            for line in file:
                if (record := _parse(line)) is None:
                    skipped += 1
                else:
                    timeline.add(record)
        if skipped:
            log.warning("skipped damaged metrics: path=%s lines=%d", self.path, skipped)
        return timeline

    def replace(self, records: Sequence[Record]) -> None:
        write_atomically(self.path, b"".join(map(_line, records)))

    def append(self, records: Sequence[Record]) -> None:
        with self.path.open("ab") as file:
            file.writelines(map(_line, records))


def _line(record: Record) -> bytes:
    known = {key: value for key, value in encode(record).items() if value is not None}
    return json.dumps(known, separators=(",", ":")).encode() + b"\n"


def _parse(line: bytes) -> Record | None:
    try:
        plain = json.loads(line)
        if isinstance(plain, dict):
            return decode(Record, {key: plain[key] for key in plain.keys() & _KEYS})
    except (ValueError, RecursionError, SchemaError):
        pass
    return None
