"""Write the parameters from which a new phase starts: the current ones, the best, or a stored step's."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, TypeAlias

from murmura.node.errors import NodeError
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.checkpoints.judged import judged_inventory
from murmura.protocols.models.model_standing import Judge, without_evidence
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.state.abandoned import abandoned_checkpoints
from murmura.swarm.runtime.state.best_files import scan_best
from murmura.swarm.runtime.state.checkpoint import scan
from murmura.swarm.runtime.state.checksums import sha256_of
from murmura.swarm.runtime.state.copy_files import scan_copies
from murmura.swarm.runtime.state.record_file import read_records
from murmura.swarm.runtime.state.start import PARAMETERS_SUFFIX, parameters_file

Rewind: TypeAlias = int | Literal["best"] | None
Daemon: TypeAlias = Callable[..., Any]
"""Calls a method of the running node."""


def capture(store: Store, daemon: Daemon | None, rewind: Rewind) -> tuple[int, str]:
    """Store the parameters under their hash, and return their step and that hash. Raises NodeError."""
    if rewind == 0 and store.active().original.start is None:
        return 0, ""
    make_private_dir(store.files)
    with tempfile.TemporaryDirectory(dir=store.files) as scratch:
        path = Path(scratch, f"model{PARAMETERS_SUFFIX}")
        if isinstance(rewind, int):
            step = _write_step(path, store, daemon, rewind)
        elif daemon is not None:
            options = {"best": True} if rewind else {}
            step = daemon("export", path=str(path), **options)["step"]
        else:
            step = _write_stored(path, store, best=bool(rewind))
        return step, store_by_hash(store, path) if step else ""


def store_by_hash(store: Store, path: Path) -> str:
    """Move a file of parameters to where an amendment can name it, and return its hash."""
    sha256 = sha256_of(path)
    path.replace(parameters_file(store.folder, sha256))
    return sha256


def capture_any(store: Store, daemon: Daemon | None) -> tuple[int, str]:
    """Capture the current parameters, or else the stored ones. Return step 0 if there are none."""
    for source in dict.fromkeys((daemon, None)):
        with suppress(NodeError):
            return capture(store, source, None)
    return 0, ""


def _write_stored(path: Path, store: Store, *, best: bool) -> int:
    from murmura.node.stored.exports.best import export_best  # these load torch
    from murmura.node.stored.exports.checkpoints import export_checkpoints

    run = store.active().run
    stored = judged_inventory(store.folder, run)
    found = stored.states
    if not (found or stored.refused or best) and run.amendment is not None:
        return run.first_step and _write_step(path, store, None, run.first_step)
    try:
        if best:
            return int(export_best(path, run, stored.best, [stored.history], found)["step"])
        facts = export_checkpoints(path, run, found, step=None, final=True, refused=stored.refused)
        return int(facts["step"])
    except NodeError as error:
        raise NodeError(
            str(error), "start the nodes with `murmura run`, and amend while they run"
        ) from error


def _write_step(path: Path, store: Store, daemon: Daemon | None, step: int) -> int:
    """After a rewind a step can exist in several phases. The newest one is taken.

    Work that this node has left behind comes first, because its notice names this command.
    """
    from murmura.node.stored.exports.best import export_best
    from murmura.node.stored.exports.checkpoints import export_checkpoints

    chain = store.active()
    known = set()
    is_faulty = False
    run = chain.run
    abandoned = abandoned_checkpoints(store.folder, run.run_id)
    known |= {checkpoint.manifest.version for checkpoint in abandoned}
    with suppress(NodeError):
        export_checkpoints(path, run, abandoned, step=step)
        return step
    for phase, folder in store.checkpoint_folders().items():
        run = store.run_in(phase)
        if daemon is not None:
            into = str(path.parent / phase)
            daemon("gather", phase=phase, step=step, into=into)
        found = scan(folder, run.run_id)[0] + scan(path.parent / phase, run.run_id)[0]
        found += scan_copies(folder, run.run_id)
        judge = _judge_of(folder.parent, store, run)
        faulty = {c for c in found if judge(*c.manifest.order).undone == "faulty"}
        is_faulty |= any(checkpoint.manifest.version == step for checkpoint in faulty)
        found = [checkpoint for checkpoint in found if checkpoint not in faulty]
        best, _ = scan_best(folder, run.run_id)
        known |= {checkpoint.manifest.version for checkpoint in (*found, *best.values())}
        with suppress(NodeError):
            export_checkpoints(path, run, found, step=step)
            return step
        with suppress(NodeError):
            export_best(
                path, run, {p: c for p, c in best.items() if p.validation.step == step}, [], []
            )
            return step
    for start in (entry.amendment.phase for entry in reversed(chain.phases)):
        if start and start.step and (file := parameters_file(store.folder, start.weights)).exists():
            known.add(start.step)
            if start.step == step:
                copy = _copy_parameters if start.cut else shutil.copyfile
                copy(file, path)
                return step
    missing = f"no complete checkpoint of step {step} was found"
    raise NodeError(
        f"step {step} has a faulty host's work" if is_faulty else missing,
        f"this node has checkpoints at these steps: {', '.join(map(str, sorted(known))) or 'none'}",
    )


def _judge_of(folder: Path, store: Store, run: RunSpec) -> Judge:
    """Of an earlier phase, only the records remain valid."""
    if folder == store.folder:
        return judged_inventory(folder, run).judge
    sealed = read_records(folder, run.run_id)
    return sealed.standing if sealed else without_evidence


def _copy_parameters(source: Path, target: Path) -> None:
    """Leave out a recut's optimizer state and best model."""
    from murmura.swarm.results.export.single_file import ExportError, read_export, write_tensors
    from murmura.swarm.runtime.state.portable import parameters_in

    try:
        about, tensors = read_export(source)
    except ExportError as error:
        raise NodeError(str(error)) from error
    write_tensors(target, parameters_in(tensors), about)
