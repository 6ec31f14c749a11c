"""The outcomes of finished trials in a file, so that a long comparison can be resumed.

Trials are deterministic. The file does not record the code's version: delete it after a change.
"""

from __future__ import annotations

import json
import threading
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from benchmarks.methods.trial import Outcome


class Journal:
    """Has one JSON line per trial. Without a path, it keeps nothing."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._lock = threading.Lock()
        self.earlier: dict[str, Outcome] = {}
        """The trials that were in the file at the start."""
        for line in path.read_text().splitlines() if path and path.exists() else ():
            with suppress(json.JSONDecodeError):  # a line that an interruption cut short
                trial, outcome = json.loads(line)
                self.earlier[trial] = Outcome(**outcome)

    def record(self, trial: str, outcome: Outcome) -> None:
        if self._path and trial not in self.earlier:
            with self._lock, self._path.open("a") as file:
                file.write(f"\n{json.dumps([trial, asdict(outcome)])}")
