"""Keeps a file in step with a timeline: appends where possible, and rewrites where necessary."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from murmura.node.errors import NodeError
from murmura.node.stored.history.timeline import Record, Timeline

log = logging.getLogger(__name__)

APPENDS_MAX: Final = 4096


class RecordFile(Protocol):
    path: Path

    def replace(self, records: Sequence[Record]) -> None: ...

    def append(self, records: Sequence[Record]) -> None: ...


class Output:
    def __init__(self, file: RecordFile) -> None:
        self.file = file
        self.problem: str | None = None
        self._appends_left = 0
        """0 at first and after a failure, when the file may end in half a record."""

    def write(self, new: Sequence[Record], timeline: Timeline) -> None:
        """Write records that were just added to the timeline. Blocks, and never raises."""
        try:
            if len(new) >= self._appends_left or any(r.kind == "rewind" for r in new):
                self.file.replace(timeline.records())
                self._appends_left = APPENDS_MAX
            elif new:
                self.file.append(new)
                self._appends_left -= len(new)
        except (OSError, NodeError, ImportError) as error:
            if self.problem is None:
                log.warning("metrics not written: path=%s reason=%s", self.file.path, error)
            self.problem = f"metrics not written: {error}".splitlines()[0]
            self._appends_left = 0
        else:
            self.problem = None
