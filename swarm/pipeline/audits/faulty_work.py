"""Finds a suspended host's work among stored states. Imports neither trio nor torch.

Checkpoints outlast a rollback, and the suspended host's directory does not record it. With several
directories, an undone step would therefore pass for the newest complete one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.protocols.pipeline.audits.disputes import has_faulty_work
from murmura.swarm.pipeline.audits.state_file import read_state
from murmura.swarm.pipeline.recovery.journal import stored_record

if TYPE_CHECKING:
    from murmura.swarm.state.inventory import StoredRun


def set_aside_faulty(stored: StoredRun, folders: Sequence[Path]) -> StoredRun:
    """Apply the suspensions that any of these directories of the run has recorded. Blocks."""
    assert stored.spec is not None
    known = [
        (suspension, record)
        for folder in folders
        if (suspensions := read_state(folder, stored.spec).suspensions)
        if (record := stored_record(folder))
        for suspension in suspensions
    ]
    if not known:
        return stored

    def returns_to(term: int, step: int) -> int | None:
        steps = (
            each.audited_step for each, record in known if has_faulty_work(each, record, term, step)
        )
        return min(steps, default=None)

    own = stored_record(stored.folder)
    if own and (audited := returns_to(own.epoch, own.step)) is not None:
        best = {part: c for part, c in stored.best.items() if part.validation.step <= audited}
        stored = replace(stored, best=best, history=stored.history.until(audited))
    faulty = [c for c in stored.states if returns_to(*c.manifest.order) is not None]
    return replace(
        stored,
        checkpoints=[c for c in stored.checkpoints if c not in faulty],
        copies=[c for c in stored.copies if c not in faulty],
        faulty=faulty,
    )
