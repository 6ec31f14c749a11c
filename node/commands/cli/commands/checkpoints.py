"""`murmura checkpoints list|verify|export|delete`. Works with or without a running daemon."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.deleting import confirm_deleting
from murmura.node.commands.cli.options import (
    json_option,
    node_options,
    print_json,
    print_note,
    print_warnings,
)
from murmura.node.commands.cli.render import start_table
from murmura.node.commands.results.stored_export import export_abandoned, export_runs, only_run
from murmura.node.errors import NodeError
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.hints import EXPORTED_RUN, complete_hints
from murmura.node.modes import info_of
from murmura.node.stored.catalogue import Entry, catalogue, choose, handle_of
from murmura.node.stored.checkpoints.judged import model_records
from murmura.node.stored.moved_files import require_base
from murmura.node.stored.removal import reserved
from murmura.node.stored.replacing import make_way
from murmura.node.stored.result import earlier_result
from murmura.node.stored.run import model_store
from murmura.node.stored.run.disk import EARLIER, checkpoint_bytes, checkpoint_folders
from murmura.node.stored.run.siblings import node_folders
from murmura.node.stored.runs import stored_runs
from murmura.protocols.learning.validation import Validation
from murmura.protocols.run import StartSpec
from murmura.protocols.schema import encode
from murmura.protocols.shown import duration, shown, size_text
from murmura.swarm.inputs.model_files.cache_folder import QUANTIZED, clear_cache
from murmura.swarm.inputs.model_files.folder import is_gguf
from murmura.swarm.mode_info import EXPORT_DTYPES, ExportOptions, Merge
from murmura.swarm.runtime.state.checkpoint import (
    FOLDER,
    WHOLE,
    Checkpoint,
    CheckpointRefusedError,
    Refused,
    scan,
    verify,
)
from murmura.swarm.runtime.state.inventory import StoredRun
from murmura.swarm.runtime.state.start import whole_starts


@click.group()
def command() -> None:
    """List, verify, export and delete the checkpoints on this machine."""


also_option = click.option(
    "--also",
    "folders",
    multiple=True,
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="State directory of another node of the run, for the parts that it holds. Repeatable.",
)
best_option = click.option(
    "--best", is_flag=True, help="Write the model with the lowest validation loss."
)
dtype_option = click.option(
    "--dtype",
    type=click.Choice(EXPORT_DTYPES),
    help="For Hugging Face models: the data type of the exported weights.",
)
merged_option = click.option(
    "--merged/--no-merged",
    default=None,
    help="For LoRA runs: merge the adapters into the base model, or write only the adapters. The"
    " default is the run's model.merged.",
)
original_option = click.option(
    "--original-weights",
    "original",
    is_flag=True,
    help="For QLoRA runs: merge into the base model's published weights, instead of the quantized"
    " ones that were trained and validated. Implies --merged.",
)


def chosen_merge(path: Path | None, merged: bool | None, *, original: bool) -> Merge:
    if merged is False and (original or (path and is_gguf(path))):
        raise click.UsageError("--no-merged cannot be combined with --original-weights or GGUF")
    return "original" if original else merged


@command.command("list")
@click.argument("name", metavar="[RUN]", default="")
@also_option
@json_option
@node_options
def list_command(*, name: str, folders: tuple[Path, ...], as_json: bool, node: ChosenNode) -> None:
    """List the checkpoints of RUN or of every run, newest first. Use `verify` to check their contents.

    In a collective run, the part `outer` is the shared model with its outer optimizer, `own` is
    this node's model with the work that it has not yet averaged, and `model` has weights only.

    Each row has the latest validation loss at or before its step. The models retained for
    `murmura export --best` come next, and the lowest loss is marked `best`. Work that this node
    had to leave behind comes last, marked `abandoned`. Steps that a pipeline has undone are marked
    `superseded`.

    For a split model, each step of which all parts are here is also listed as a whole, with its
    standing: `final`, `checked` (audits cover all its steps), `unchecked` or `undone`.

    For each run, also print a `[start]` table for its newest complete step. Add it to a run file to
    start a new run from that checkpoint. In moe runs, checkpoints written by
    `murmura export --checkpoint` are marked as gathered.
    """
    runs = _runs(node, name, folders)
    starts = _starts(runs)
    rows = [
        _row(run, checkpoint)
        for run in runs
        for checkpoint in sorted(
            run.checkpoints + run.undone, key=lambda c: -c.manifest.written_unix_s
        )
    ]
    best = [_row(run, c, part.validation) for run in runs for part, c in run.best.items()]
    abandoned = [_row(run, checkpoint) for run in runs for checkpoint in run.abandoned]
    refused = [_refused_row(item) for run in runs for item in run.refused + run.best_refused]
    models = _model_rows(runs)
    if as_json:
        listed = [encode(start) for start in starts]
        print_json(
            {
                "schema_version": 1,
                "checkpoints": rows,
                "best": best,
                "abandoned": abandoned,
                "models": models,
                "starts": listed,
                "refused": refused,
            }
        )
        return
    rows += best + abandoned
    runs_wide = max((len(shown(row["run"] or "")) for row in rows), default=0)
    parts_wide = max((len(row["part"]) for row in rows), default=0)
    for row in rows:
        click.echo(
            f"{row['run_id'][:8]}  {shown(row['run'] or ''):<{runs_wide}}  {row['part']:<{parts_wide}}"
            f"  step {row['step']:<8} {row['bytes']:>14,} B  {duration(row['age_seconds'])} old"
            f"{'  gathered' * row['gathered']}{'  abandoned' * (row in abandoned)}"
            f"{'  superseded' * row['superseded']}{_loss_text(row)}  sha256 {row['sha256'][:12]}"
        )
    for row in models:
        click.echo(f"{row['run_id'][:8]}  whole model of step {row['step']}: {row['standing']}")
    for row in refused:
        click.echo(f"refused: {row['path']}: {row['reason']}", err=True)
    if not rows:
        print_note("no checkpoints here; `murmura runs` shows what else is stored")
    else:
        total = size_text(sum(row["bytes"] for row in rows))
        print_note(f"{total} in all; `murmura runs prune` deletes any that are no longer needed")
    if any(row["part"] == "own" for row in rows):
        print_note("outer: the shared model; own: this node's, with work that is not averaged yet")
    for run in runs:
        earlier = (scan(path, run.run_id)[0] for path in run.folder.glob(f"{EARLIER}/*/{FOLDER}"))
        if steps := sorted({c.manifest.version for found in earlier for c in found}):
            rewind = complete_hints("`murmura amend --rewind STEP`")
            click.echo(
                f"{str(run.run_id)[:8]}  steps from before amendments, for {rewind}: {steps}"
            )
    told: set[str] = set()
    for start in starts:
        if start.run not in told:
            print_note(f"To start a new run from {start.run[:8]}, add this to its run file:")
            click.echo(start_table(encode(start)))
        told.add(start.run)


def _runs(node: ChosenNode, name: str, also: tuple[Path, ...] = ()) -> list[StoredRun]:
    """Return the directories of the named run, or of all. Raises NodeError."""
    runs = list(stored_runs(node.paths().state_dir, also))
    if not name:
        return runs
    chosen = choose([Entry(run.run_id, run.folder, run.spec) for run in runs], name, prefix_min=1)
    return [run for run in runs if run.run_id == chosen.run_id]


def _model_rows(runs: list[StoredRun]) -> list[dict[str, Any]]:
    specs = {run.run_id: run.spec for run in reversed(runs) if run.spec}
    return [
        {
            "run_id": str(run_id),
            **encode(record.position),
            "parent": record.parent and encode(record.parent),
            "parts": record.parts,
            "standing": record.standing.name,
            "warnings": record.standing.warnings,
        }
        for run_id, spec in specs.items()
        for record in reversed(model_records(spec, [run for run in runs if run.run_id == run_id]))
        if record.is_whole
    ]


def _loss_text(row: dict[str, Any]) -> str:
    if row["validation_loss"] is None:
        return ""
    when = "" if row["validation_step"] == row["step"] else f" at step {row['validation_step']}"
    return f"  validation loss {row['validation_loss']:.4g}{when}{'  best' if row['best'] else ''}"


def _starts(runs: list[StoredRun]) -> list[StartSpec]:
    """Return each run's steps from which another run can start, newest first."""
    starts: list[StartSpec] = []
    for run_id in dict.fromkeys(run.run_id for run in runs):
        same = [run for run in runs if run.run_id == run_id]
        spec = next((run.spec for run in same if run.spec is not None), None)
        parts = info_of(spec.mode).checkpoint_parts(spec) if spec is not None else ()
        found = [c for run in same for c in run.checkpoints]
        starts += whole_starts(run_id, found, parts) if parts else []
    return starts


@command.command("verify")
@click.argument("name", metavar="[RUN]", default="")
@json_option
@node_options
def verify_command(*, name: str, as_json: bool, node: ChosenNode) -> int:
    """Read every checkpoint and compare it with its manifest. Exit with 1 if any is damaged."""
    good: list[dict[str, Any]] = []
    bad: list[dict[str, Any]] = []
    for run in _runs(node, name):
        bad += [_refused_row(item) for item in run.refused + run.best_refused]
        losses = {checkpoint: part.validation for part, checkpoint in run.best.items()}
        for checkpoint in (*run.checkpoints, *run.undone, *losses, *run.abandoned):
            try:
                verify(checkpoint)
            except CheckpointRefusedError as error:
                bad.append(_refused_row(Refused(checkpoint.manifest_file, str(error))))
            else:
                good.append(_row(run, checkpoint, losses.get(checkpoint)))
    if as_json:
        print_json({"schema_version": 1, "verified": good, "refused": bad})
    else:
        for row in bad:
            click.echo(f"refused: {row['path']}: {row['reason']}")
        click.echo(f"{len(good)} verified, {len(bad)} refused")
    return exit_codes.FAILED if bad else exit_codes.OK


@command.command("export", short_help="Write the model of a checkpoint to a file or directory.")
@click.argument("path", type=click.Path(path_type=Path))
@click.option(
    "--run", "--run-id", "run_id", metavar="NAME", default="", help="The run, by name or ID."
)
@click.option(
    "--step",
    type=click.IntRange(0),
    metavar="N",
    help="The step to export. [default: a finished run's result, or the newest intact step]",
)
@click.option("--abandoned", is_flag=True, help="Write a model that this node had to leave behind.")
@click.option("--force", is_flag=True, help="Replace a file that this run did not write.")
@best_option
@merged_option
@original_option
@dtype_option
@also_option
@json_option
@node_options
def export_command(
    *,
    path: Path,
    run_id: str,
    step: int | None,
    abandoned: bool,
    force: bool,
    best: bool,
    merged: bool | None,
    original: bool,
    dtype: str | None,
    folders: tuple[Path, ...],
    as_json: bool,
    node: ChosenNode,
) -> None:
    """Write the model of a checkpoint to PATH, in the same format as `murmura export`."""
    if best and (step is not None or abandoned):
        raise click.UsageError(
            f"--best and --{'abandoned' if abandoned else 'step'} cannot be combined"
        )
    runs = _runs(node, run_id, folders)
    if run_id and runs:
        EXPORTED_RUN.set(handle_of(node.paths(), runs[0].run_id))
    options = ExportOptions(merge=chosen_merge(path, merged, original=original), dtype=dtype or "")
    exported = only_run(runs)
    require_base(node.paths(), exported.run_id)
    if not force:
        make_way(path, node.paths(), exported.run_id, print_note)
    left = {c.manifest.version for run in runs for c in run.abandoned}
    if abandoned:
        facts = export_abandoned(path, runs, options, step)
    elif step in left and all(c.manifest.version != step for run in runs for c in run.checkpoints):
        raise NodeError(
            f"step {step} is work that this node has left behind",
            f"`murmura checkpoints export PATH --abandoned --step {step}` writes it",
        )
    else:
        paths = replace(node.paths(), named_run=exported.run_id)
        best = best or (step is None and earlier_result(paths) is not None)
        facts = export_runs(path, runs, options, step=step, best=best)
    print_warnings(facts)
    if as_json:
        print_json({"schema_version": 1, **facts})
    else:
        click.echo(f"{path}: step {facts['step']}, {facts['bytes']:,} B")


@command.command("delete", short_help="Delete this machine's checkpoints of a run.")
@click.argument("run")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
@node_options
def delete_command(*, run: str, yes: bool, as_json: bool, node: ChosenNode) -> None:
    """Permanently delete this machine's checkpoints of RUN, given by name or by a prefix of its id.

    A downloaded model is deleted with the last run that uses it, even if exported adapters refer to it.
    Other peers keep their checkpoints, and this node can join the run again.
    """
    paths = node.paths()
    chosen = choose(catalogue(paths), run, prefix_min=1)
    with reserved(paths, chosen):
        folders = node_folders(chosen.folder)
        size = checkpoint_bytes(chosen.folder) + sum(map(model_store.unshared_bytes, folders))
        text = f"the checkpoints of {chosen.title}: {size_text(size)}"
        if not yes:
            confirm_deleting(f"Delete {text}?")
        for path in checkpoint_folders(chosen.folder):
            shutil.rmtree(path)
        for folder in folders:
            model_store.release(folder)
            clear_cache(folder / QUANTIZED)
    if as_json:
        print_json({"schema_version": 1, "run_id": str(chosen.run_id), "bytes": size})
    else:
        click.echo(f"deleted {text}")
        print_note(f"`murmura runs rm {chosen.run_id.short}` also deletes its data and any key")


def _row(
    run: StoredRun, checkpoint: Checkpoint, measured: Validation | None = None
) -> dict[str, Any]:
    """Describe a checkpoint. `measured` is the evaluation of exactly its parameters, if known."""
    manifest = checkpoint.manifest
    is_superseded = checkpoint in run.undone
    # The history is that of the current lineage.
    is_current = not is_superseded and checkpoint not in run.abandoned
    validation = measured or (run.history.latest_at(manifest.version) if is_current else None)
    return {
        "run": run.spec.name if run.spec is not None else None,
        "run_id": str(run.run_id),
        "part": manifest.part,
        "step": manifest.version,
        "epoch": manifest.epoch,
        "data_position": manifest.data_position,
        "bytes": manifest.byte_count,
        "age_seconds": round(max(0.0, unix_s() - manifest.written_unix_s), 1),
        "sha256": manifest.sha256,
        "path": str(checkpoint.file),
        "gathered": checkpoint.folder.parent.name == WHOLE,
        "superseded": is_superseded,
        "validation_loss": validation.loss if validation else None,
        "validation_step": validation.step if validation else None,
        "best": is_current and _is_best(run, checkpoint),
    }


def _is_best(run: StoredRun, checkpoint: Checkpoint) -> bool:
    if (best := run.history.best) is None:
        return False
    # A pipeline's final model has no copy among the best checkpoints.
    copies = [c for part, c in run.best.items() if part.validation == best]
    return checkpoint in copies if copies else checkpoint.manifest.version == best.step


def _refused_row(refused: Refused) -> dict[str, Any]:
    return {"path": str(refused.path), "reason": refused.reason}
