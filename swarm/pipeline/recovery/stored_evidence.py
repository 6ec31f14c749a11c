"""Judges the stored states of a pipeline. Imports neither trio nor torch, and all functions block."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.pipeline.audits.evidence import Evidence
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.recovery.account_file import inherited_account, read_account
from murmura.swarm.pipeline.recovery.audits_file import read_state
from murmura.swarm.pipeline.recovery.journal import stored_record
from murmura.swarm.runtime.state.inventory import StoredRun, inventory_of
from murmura.swarm.runtime.state.record_file import SealedRecords, read_records, write_records


def read_evidence(folder: Path, run: RunSpec) -> Evidence:
    """It lacks the account, which may have to be rebuilt from the whole journal."""
    return Evidence(stored_record(folder), read_state(folder, run), None)


def judged(stored: StoredRun, folders: Sequence[Path] = ()) -> StoredRun:
    """Set the undone states aside. The sealed records stand in for a journal that is lost or cut.

    Args:
      folders: Further directories of the run. A suspended host's own may not record its suspension.
    """
    run = stored.spec
    assert run is not None
    own = read_evidence(stored.folder, run)
    sealed = read_records(stored.folder, run.run_id)
    if sealed and own.newest and own.newest.epoch >= sealed.term:
        sealed = None
    accusing = (f for f in folders if f != stored.folder and read_state(f, run).suspensions)
    known = [own, *(read_evidence(folder, run) for folder in accusing)]

    @cache
    def with_account() -> Evidence:
        if pipeline_of(run).audits:
            return replace(own, account=read_account(stored.folder, run))
        return replace(own, inherited=inherited_account(stored.folder, run))

    def faulty_after(term: int, step: int) -> int | None:
        steps = (evidence.faulty_after(term, step) for evidence in known)
        return min((step for step in steps if step is not None), default=None)

    def by_history(term: int, step: int) -> ModelStanding:
        if faulty_after(term, step) is not None:
            return ModelStanding(undone="faulty", is_settled=False)
        return (sealed or own).standing(term, step)

    def in_full(term: int, step: int) -> ModelStanding:
        standing = by_history(term, step)
        return standing if sealed or standing.undone else with_account().standing(term, step)

    if own.newest and (sound := faulty_after(own.newest.epoch, own.newest.step)) is not None:
        best = {part: c for part, c in stored.best.items() if part.validation.step <= sound}
        stored = replace(stored, best=best, history=stored.history.until(sound))
    return replace(stored.judged_by(by_history), judge=in_full)


def seal_records(folder: Path, run: RunSpec, evidence: Evidence, parts: Sequence[str]) -> None:
    """Store what a running node knows about the models on its disk. Raises OSError."""
    if evidence.newest is None:
        return
    if records := inventory_of(folder, run).judged_by(evidence.standing).records(parts):
        write_records(folder, run.run_id, SealedRecords(evidence.newest.epoch, tuple(records)))
