"""What is known about a run's stored models. Functions block, and do not import torch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from murmura.node.modes import info_of
from murmura.protocols.models.model_records import ModelRecord
from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.state.inventory import StoredRun, inventory_of


def judged_inventory(folder: Path, run: RunSpec) -> StoredRun:
    """Return a run's inventory without the states that its mode has undone."""
    return judged(inventory_of(folder, run))


def judged(stored: StoredRun, others: Sequence[StoredRun] = ()) -> StoredRun:
    """Another directory of the run may record a suspension that this one lacks."""
    if (run := stored.spec) is None:
        return stored
    same = {each.folder for each in others if each.spec and each.spec.phase_id == run.phase_id}
    info = info_of(run.mode)
    sound = info.set_aside_faulty(stored, sorted({stored.folder, *same}))
    if (last := info.disputed_after(stored.folder, run)) is None:
        return sound

    def with_dispute(term: int, step: int) -> ModelStanding:
        standing = sound.judge(term, step)
        if step <= last or standing.disputed_after is not None:
            return standing
        return replace(standing, disputed_after=last, is_settled=False)

    return replace(sound, judge=with_dispute)


def dispute_warnings(run: RunSpec, folder: Path, step: int) -> Sequence[str]:
    """An open accusation also concerns models that are no longer in the run's history."""
    last = info_of(run.mode).disputed_after(folder, run)
    if last is None or step <= last:
        return ()
    return ModelStanding(disputed_after=last, is_settled=False).warnings


def model_records(run: RunSpec, directories: Sequence[StoredRun]) -> list[ModelRecord]:
    """Return the records of a split model, from the parts in all these directories of its run."""
    info = info_of(run.mode)
    parts = info.checkpoint_parts(run)
    if len(parts) <= 1 and not info.stages(run):
        return []
    states = [state for each in directories for state in (*each.states, *each.undone)]
    pooled = replace(_furthest(directories), checkpoints=states)
    return [*pooled.records(parts), *info.final_records(run, states, parts)]


def standing_of(run: RunSpec, directories: Sequence[StoredRun], step: int) -> ModelStanding:
    """Judge the model after a step of the run's present history."""
    info = info_of(run.mode)
    states = [state for each in directories for state in each.states]
    for record in info.final_records(run, states, info.checkpoint_parts(run)):
        if record.position.step == step:
            return record.standing
    return _furthest(directories).standing(step)


def _furthest(directories: Sequence[StoredRun]) -> StoredRun:
    """The node that has come furthest knows most."""

    def newest_state(stored: StoredRun) -> tuple[int, int]:
        return max((state.manifest.order for state in stored.states), default=(0, 0))

    return max(directories, key=newest_state)
