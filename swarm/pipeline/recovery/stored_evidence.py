"""Judges the stored states of a pipeline. Imports neither trio nor torch, and all functions block."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.protocols.model_standing import ModelStanding
from murmura.protocols.pipeline.audits.evidence import Evidence
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.recovery.account_file import read_account
from murmura.swarm.pipeline.recovery.audits_file import read_state
from murmura.swarm.pipeline.recovery.journal import stored_record

if TYPE_CHECKING:
    from murmura.swarm.state.inventory import StoredRun


def read_evidence(folder: Path, run: RunSpec) -> Evidence:
    """It lacks the account, which may have to be rebuilt from the whole journal."""
    return Evidence(stored_record(folder), read_state(folder, run), None)


def judged(stored: StoredRun, folders: Sequence[Path] = ()) -> StoredRun:
    """Set the undone states aside.

    Args:
      folders: Further directories of the run. A suspended host's own may not record its suspension.
    """
    run = stored.spec
    assert run is not None
    own = read_evidence(stored.folder, run)
    known = [own, *(read_evidence(folder, run) for folder in folders if folder != stored.folder)]

    def faulty_after(term: int, step: int) -> int | None:
        steps = (evidence.faulty_after(term, step) for evidence in known)
        return min((step for step in steps if step is not None), default=None)

    def by_history(term: int, step: int) -> ModelStanding:
        accusing = (each for each in known if each.faulty_after(term, step) is not None)
        return next(accusing, own).standing(term, step)

    def with_account(term: int, step: int) -> ModelStanding:
        if (standing := by_history(term, step)).undone or not pipeline_of(run).audits:
            return standing
        return replace(own, account=read_account(stored.folder, run)).standing(term, step)

    if own.newest and (sound := faulty_after(own.newest.epoch, own.newest.step)) is not None:
        best = {part: c for part, c in stored.best.items() if part.validation.step <= sound}
        stored = replace(stored, best=best, history=stored.history.until(sound))
    return replace(stored.judged_by(by_history), judge=with_account)
