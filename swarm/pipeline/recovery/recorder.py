"""Keeps the journal up to date. Training does not need it, so a full disk is only reported."""

from __future__ import annotations

import logging
from typing import Final

import trio

from murmura.protocols.pipeline.view import Record
from murmura.swarm.pipeline.recovery.journal import Journal

log = logging.getLogger(__name__)

_RETRY_S: Final = 5.0


class Recorder:
    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._refused: Record | None = None
        """The newest record, if the disk has refused it."""
        self.problem = ""

    def write(self, record: Record) -> None:
        try:
            self._journal.append(record)
        except OSError as error:
            if not self.problem:
                log.error("record not written to the journal: %s", error.strerror)
            self.problem = f"records are not written to the journal: {error.strerror}"
            self._refused = record
        else:
            self.problem = ""
            self._refused = None

    async def keep_retrying(self) -> None:
        """No later record makes up for a run's last one."""
        while True:
            await trio.sleep(_RETRY_S)
            if self._refused is not None:
                self.write(self._refused)

    def put_aside(self) -> None:
        """Start a new journal, for another history of the run."""
        self._journal.put_aside()
        self._refused = None
