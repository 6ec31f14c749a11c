"""Why checkpoints are not being written. Each problem is logged when it arises."""

from __future__ import annotations

import logging

from murmura.node.machine.host.logs import DISPLAY

log = logging.getLogger(__name__)


class CheckpointProblems:
    def __init__(self) -> None:
        self._of_disk = ""
        """A disk error that concerns no current part. The next checkpoint clears it."""
        self._refusals: dict[str, str] = {}
        self._failures: dict[str, str] = {}

    @property
    def first(self) -> str:
        """Empty if there is no problem."""
        problems = (*self._refusals.values(), self._of_disk, *self._failures.values())
        return next(filter(None, problems), "")

    def of(self, part: str) -> str:
        return self._failures.get(part) or self._refusals.get(part, "")

    def note_refusal(self, part: str, error: OSError) -> None:
        """Record that the disk has refused a part."""
        problem = f"no checkpoint is written: {error.strerror or error}"
        if problem not in self._refusals.values():
            log.error("%s; retrying", problem)
        self._refusals[part] = problem

    def note_failure(self, part: str, error: Exception) -> None:
        """Record a failure not caused by the disk: a bug, or a part whose state is unreadable now."""
        log.debug("part not written, with details: part=%s", part, exc_info=error)
        problem = f"no checkpoint of {part} is written: {type(error).__name__}: {error}"
        if problem != self._failures.get(part):
            log.error("%s; training continues", problem)
        self._failures[part] = problem

    def note_disk_error(self, problem: str) -> None:
        if problem != self._of_disk:
            log.error("%s; training continues", problem)
        self._of_disk = problem

    def note_written(self, part: str) -> None:
        if self._refusals.keys() == {part} or self._of_disk or part in self._failures:
            log.info("checkpoints are written again", extra=DISPLAY)
        self._of_disk = ""
        self.forget(part)

    def forget(self, part: str) -> None:
        self._refusals.pop(part, None)
        self._failures.pop(part, None)
