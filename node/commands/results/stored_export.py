"""Chooses the checkpoints that an export is written from. All functions raise NodeError.

They return the facts of `write_export`, and `warnings` for the user.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from murmura.node.errors import NodeError
from murmura.node.machine.host.paths import Paths
from murmura.node.modes import info_of
from murmura.node.stored.checkpoints.judged import dispute_warnings, standing_of
from murmura.node.stored.exports.collected import CollectedModel
from murmura.node.stored.exports.destination import guard_for
from murmura.node.stored.exports.options import (
    NEWEST_IS_BEST,
    best_model_advice,
    check_options,
    final_model_advice,
)
from murmura.node.stored.history.contributions import read_ledger
from murmura.node.stored.history.model_card import write_credits
from murmura.node.stored.run.last_run import addressed_run
from murmura.node.stored.runs import amendments_of, stored_runs
from murmura.protocols.learning.validation import ValidationHistory
from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.run import RunSpec
from murmura.protocols.run.judging import remedy
from murmura.protocols.run.overfitting import Overfitting
from murmura.swarm.mode_info import AS_TRAINED, ExportOptions
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.inventory import StoredRun
from murmura.swarm.training.answers.stored import stored_answers


def export_last_run(
    path: Path,
    paths: Paths,
    options: ExportOptions = AS_TRAINED,
    *,
    best: bool = False,
    step: int | None = None,
    also: Sequence[Path] = (),
    force: bool = False,
) -> dict[str, Any] | None:
    """Export the named or last run from its checkpoints, or return None if it has none."""
    last = addressed_run(paths)
    runs = [run for run in stored_runs(paths.state_dir, also) if run.run_id == last]
    runs = _without_outdated_devices(runs)
    is_guarded = step is None and not (best or force)
    if step is None and not force and runs and (collected := CollectedModel.find(runs[0])):
        is_last = collected.step >= collected.run.training.steps
        if is_last != best:
            return _export_finished(path, runs, options, collected, best=best)
    if not any(run.has_weights for run in runs):
        return None
    if is_guarded:
        record = next(run.final for run in runs if run.has_weights)
        recorded = record.sha256 if record else ""
        options = replace(options, guard=guard_for(path, only_run(runs), recorded))
    # A host may have vanished after the last step, so that the run has to return to a copy.
    may_return = any(run.copies and run.final is None for run in runs)
    final = step is None and not may_return
    facts = export_runs(path, runs, options, step=step, best=best, final=final)
    facts["warnings"] += [
        f"{folder} stores nothing of this run"
        for folder in also
        if not (folder / "runs" / str(last)).is_dir()
    ]
    return facts


def _export_finished(
    path: Path,
    runs: Sequence[StoredRun],
    options: ExportOptions,
    collected: CollectedModel,
    *,
    best: bool,
) -> dict[str, Any]:
    """Prefer the checkpoints, which convert to any format, to a copy of an earlier export."""
    guard = guard_for(path, collected.run, collected.sha256, needs_final=True)
    copied = collected if not best and collected.can_stand_for(path, options) else None
    try:
        guarded = replace(options, guard=None if best else guard)
        return export_runs(path, runs, guarded, best=best, final=True, copied=copied)
    except NodeError as error:
        if not collected.has_format_of(path, options):
            hint = f"{collected.path} has this model in another format"
            raise NodeError(error.reason, "; ".join(filter(None, (hint, error.hint)))) from error
    return collected.copy_to(path) | {"warnings": [f"this is a copy of {collected.path}"]}


def export_file(path: Path, file: Path, state_dir: Path) -> dict[str, Any]:
    """Export the model that one checkpoint belongs to, by its file or manifest."""
    stem = file.resolve().with_suffix("")
    for run in stored_runs(state_dir):
        alone = replace(
            run, checkpoints=[], copies=[], best={}, start=None, history=ValidationHistory()
        )
        for found in (run.checkpoints, run.undone, run.abandoned, list(run.best.values())):
            step = next((c.manifest.version for c in found if c.file.with_suffix("") == stem), None)
            if step is None:
                continue
            best = {p: c for p, c in run.best.items() if c in found and p.validation.step == step}
            if best:
                return export_runs(path, [replace(alone, best=best)], best=True)
            sound = [] if found == run.undone else found
            return export_runs(path, [replace(alone, checkpoints=sound)], step=step)
    raise NodeError(f"{file} is not an intact checkpoint", "`murmura checkpoints list` shows them")


def export_abandoned(
    path: Path, runs: Sequence[StoredRun], options: ExportOptions, step: int | None
) -> dict[str, Any]:
    """Export work that the node has left behind: that of `step`, or the latest."""
    left = sorted({c.manifest.version for run in runs for c in run.abandoned})
    if not left:
        raise NodeError("this node has not left any work behind")
    if step is not None and step not in left:
        hint = f"it has these steps: {', '.join(map(str, left))}"
        raise NodeError(f"this node has left no work behind at step {step}", hint)
    history = ValidationHistory()  # the stored one is that of the surviving lineage
    runs = [
        replace(r, checkpoints=r.abandoned, copies=[], superseded=[], start=None, history=history)
        for r in runs
        if r.abandoned
    ]
    return export_runs(path, runs, options, step=left[-1] if step is None else step, abandoned=True)


def export_runs(
    path: Path,
    runs: Sequence[StoredRun],
    options: ExportOptions = AS_TRAINED,
    *,
    step: int | None = None,
    best: bool = False,
    final: bool = False,
    abandoned: bool = False,
    copied: CollectedModel | None = None,
) -> dict[str, Any]:
    """Export from directories of one run, of which the first is this node's.

    Args:
      copied: is written in place of the last checkpoint.
    """
    runs = _without_outdated_devices(runs)
    spec = only_run(runs)
    runs = [run for run in runs if run.run_id == spec.run_id]
    found, undone = _usable_states(runs, step, best=best)
    warnings: list[str] = []
    histories = [run.history for run in runs]
    folder = runs[0].folder
    if diverged := [h.diverged_at for h in histories if h.diverged_at is not None]:
        warnings.append(
            f"training diverged at step {min(diverged):,}, so its checkpoints may be poor;"
            f" {remedy(spec)}"
        )
    if best and spec.teaches_facts:
        warnings.append(NEWEST_IS_BEST)
        best = False
    if best:
        from murmura.node.stored.exports.best import export_best  # loads torch

        check_options(spec.mode, ["best"])
        retained = {part: c for run in reversed(runs) for part, c in run.best.items()}
        facts = export_best(path, spec, retained, histories, found, options)
        warnings += facts["warnings"]
    else:
        if copied:
            facts = copied.copy_to(path)
        else:
            from murmura.node.stored.exports.checkpoints import export_checkpoints  # loads torch

            refused = [item for run in runs for item in run.refused]
            start = next((run.start for run in runs if run.start), None)
            facts = export_checkpoints(
                path,
                spec,
                found,
                step=step,
                options=options,
                final=final,
                refused=refused,
                start=start,
            )
        warnings += facts.get("warnings", ())
        scored = stored_answers(folder, spec, facts["step"])
        overfitting = Overfitting(spec, histories[0].until(facts["step"]), scored)
        warnings += overfitting.warnings
        if diverged and any(run.best for run in runs):
            warnings += best_model_advice(spec, histories[0].best)
        elif step is None and facts["step"] >= spec.training.steps and runs[0].best:
            warnings += final_model_advice(overfitting)
    if not (best or diverged) and step is None and facts["step"] < spec.training.steps:
        warnings.append(
            f"this is step {facts['step']:,} of {spec.training.steps:,}, not the final model;"
            " `murmura run` resumes the run or catches up with its peers"
        )
        newest = max((checkpoint.manifest.version for checkpoint in found), default=0)
        if info_of(spec.mode).stages(spec) and newest > facts["step"]:
            warnings.append(
                f"only some stages of step {newest:,} were found; `murmura export PATH --also DIR`"
                " reads the others from their hosts' state directories"
            )
    if not abandoned:
        standing = undone or standing_of(spec, runs, facts["step"])
        facts |= {"unchecked_steps": standing.unchecked}
        warnings += standing.warnings
    if abandoned or undone:
        warnings += [w for w in dispute_warnings(spec, folder, facts["step"]) if w not in warnings]
    credited = () if abandoned else read_ledger(folder).entries  # of the surviving lineage
    is_scored = not (abandoned or options.merge == "original")
    answers = stored_answers(folder, spec, facts["step"]) if is_scored else None
    loss = histories[0].loss_at(facts["step"]) if is_scored else None
    warnings += write_credits(path, spec, facts["step"], credited, answers, validation_loss=loss)
    store = amendments_of(folder, spec.run_id)
    if store is not None and store.newest().phases != store.active().phases:
        warnings.append("this model is from before the last amendment, which `murmura run` applies")
    return facts | {"warnings": warnings}


def _usable_states(
    runs: Sequence[StoredRun], step: int | None, *, best: bool
) -> tuple[list[Checkpoint], ModelStanding | None]:
    """Return the states to export from, and their standing if they are undone.

    An undone step is used only if it is named, and has not been trained again.
    """
    found = [checkpoint for run in runs for checkpoint in run.states]
    named = [(run, c) for run in runs for c in run.undone if c.manifest.version == step]
    if named:
        run, newest = max(named, key=lambda pair: pair[1].manifest.epoch)
        terms = (c.manifest.epoch for c in found if c.manifest.version == step)
        if max(terms, default=0) <= newest.manifest.epoch:
            return [*found, *(c for _, c in named)], run.judge(*newest.manifest.order)
    if any(run.undone for run in runs) and not (found or best or any(run.start for run in runs)):
        cause = "has a faulty host's work" if any(run.faulty for run in runs) else "was discarded"
        raise NodeError(
            f"every stored step {cause}, and must be trained again",
            "resume the run with `murmura run`, and see `murmura status`",
        )
    return found, None


def _without_outdated_devices(runs: Sequence[StoredRun]) -> list[StoredRun]:
    """The node of a device that is no longer in use never applies later amendments."""
    phases = {run.folder: run.spec.phase_id for run in runs if run.spec}

    def is_outdated(folder: Path) -> bool:
        return any(
            phases[first] != phases.get(folder) for first in folder.parents if first in phases
        )

    return [run for run in runs if not is_outdated(run.folder)]


def only_run(runs: Sequence[StoredRun]) -> RunSpec:
    """Return the run whose weights these directories hold."""
    runs = _without_outdated_devices(runs)
    stored = {run.run_id for run in runs if run.has_weights}
    # This node's copy of a run wins: it says where the base model is on this machine.
    specs = {r.run_id: r.spec for r in reversed(runs) if r.run_id in stored and r.spec is not None}
    if not specs:
        raise NodeError("there is no checkpoint to export", "`murmura runs` lists the stored runs")
    if len(specs) > 1:
        known = ", ".join(sorted(f"{spec.name} ({spec.run_id.short})" for spec in specs.values()))
        raise NodeError(
            f"there are checkpoints of {len(specs)} runs here: {known}",
            "choose one with `murmura checkpoints export PATH --run NAME`",
        )
    (spec,) = specs.values()
    for run in runs:
        if run.run_id in specs and run.spec and run.spec.phase_id != spec.phase_id:
            hint = "start the nodes with `murmura run`"
            raise NodeError(f"{run.folder} is at another amendment of the run", hint)
    return spec
