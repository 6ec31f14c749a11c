"""The report beside a kept run file. The command that creates a run may end before showing it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import REPORT_SUFFIX
from murmura.protocols.learning.notes import Level, Note, Topic

_SHORTAGES: Final = (Topic.MEMORY, Topic.DISK)
"""Warnings about these may be outdated by the next command. A node reports them itself."""


def keep_report(run_file: Path, notes: Sequence[Note]) -> None:
    """Store the summaries and the lasting warnings. Raises NodeError."""
    rows = [
        (note.topic.name, note.level.name, note)
        for note in notes
        if note.level is Level.SUMMARY
        or (note.level is Level.WARNING and note.topic not in _SHORTAGES)
    ]
    write_atomically(run_file.with_suffix(REPORT_SUFFIX), json.dumps(rows).encode())


def kept_report(run_file: Path) -> list[Note]:
    """Return nothing if the report is missing or damaged; no run depends on it."""
    try:
        rows = json.loads(run_file.with_suffix(REPORT_SUFFIX).read_bytes())
        return [Note(Topic[topic], Level[level], text) for topic, level, text in rows]
    except (OSError, ValueError, KeyError, TypeError):
        return []
