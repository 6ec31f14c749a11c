"""Export a model from checkpoints, without a running node. Loads torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import torch

from murmura.node.errors import NodeError
from murmura.node.modes import info_of
from murmura.node.stored.exports.options import export_failure, lesser_model
from murmura.protocols.models.export_guard import LesserModelError
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import encode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.mode_info import AS_TRAINED, ExportOptions
from murmura.swarm.results.export.identity import model_hash
from murmura.swarm.results.export.single_file import ExportError
from murmura.swarm.results.export.stored_model import (
    PartsMissingError,
    StoredModel,
    load_parameters,
    load_start,
)
from murmura.swarm.results.export.writing import write_export
from murmura.swarm.runtime.hosting.spool import SpooledTensors
from murmura.swarm.runtime.state.checkpoint import (
    Checkpoint,
    CheckpointRefusedError,
    Refused,
    latest_first,
)
from murmura.swarm.runtime.state.copy_files import is_compact
from murmura.swarm.runtime.state.inventory import StartFile


def export_checkpoints(
    path: Path,
    run: RunSpec,
    checkpoints: Sequence[Checkpoint],
    *,
    step: int | None,
    options: ExportOptions = AS_TRAINED,
    final: bool = False,
    refused: Sequence[Refused] = (),
    start: StartFile | None = None,
) -> dict[str, Any]:
    """Write the newest complete model among the checkpoints, or that of `step`. Raises NodeError.

    Args:
      final: if the run has finished, fail instead of falling back to an older model.
      refused: checkpoints whose manifest is unreadable; the final one may be among them.
      start: is written if no complete checkpoint is as new.
    """
    steps = run.training.steps
    info = info_of(run.mode)
    needed = info.checkpoint_parts(run)
    if final and len(needed) == 1:  # every node has a whole model; the first one's is wanted
        checkpoints = [c for c in checkpoints if c.folder.parent == checkpoints[0].folder.parent]
    # Where parts count separate steps, only the first one counts the run's.
    paced = [c for c in checkpoints if not info.stored_model or c.manifest.part == needed[0]]
    candidates = list(_candidates(run, checkpoints, step))
    if final and any(c.manifest.version >= steps for c in paced):
        recorded = options.guard.recorded if options.guard else ""
        if recorded and (found := find_final(run, checkpoints, recorded)):
            return write_model(path, run, found[0], options)
        del candidates[1:]
    elif start is not None and step in (None, start.step):
        newer = [c for c in checkpoints if c.manifest.version >= start.step]
        older = [c for c in checkpoints if c.manifest.version < start.step]
        candidates = [
            *_candidates(run, newer, step),
            partial(load_start, start),
            *_candidates(run, older, step),
        ]
    model = _first_readable(candidates, step)
    if final and model.step < steps:
        for item in refused:
            if item.version >= steps:
                raise explained(CheckpointRefusedError(f"{item.path}: {item.reason}"))
    return write_model(path, run, model, options)


def find_final(
    run: RunSpec, checkpoints: Sequence[Checkpoint], sha256: str
) -> tuple[StoredModel, str] | None:
    """Return the intact model of the last step that has this hash, together with its hash.

    Args:
      sha256: if it is empty, only the newest model is considered.
    """
    steps = run.training.steps
    if not (last := [c for c in checkpoints if c.manifest.version >= steps]):
        return None
    candidates = _candidates(run, checkpoints if info_of(run.mode).stored_model else last, None)
    for load in islice(candidates, None if sha256 else 1):
        with suppress(CheckpointRefusedError, DataError, ExportError):
            model = load()
            is_final = model.step >= steps and not model.flaw
            if is_final and sha256 in (found := model_hash(model.parameters), ""):
                return model, found
    return None


def write_model(
    path: Path, run: RunSpec, model: StoredModel, options: ExportOptions = AS_TRAINED
) -> dict[str, Any]:
    """Write a model that was read from checkpoints, and return facts about it. Raises NodeError."""
    info = info_of(run.mode)
    if info.build_exported:
        model = replace(model, about={**model.about, info.name: encode(run.table)})
    try:
        if info.check_export:
            resolve_name(info.check_export)(run, model.parameters)
        facts = write_export(path, run, model, options)
        return facts | {"warnings": list(model.warnings)} if model.warnings else facts
    except CheckpointRefusedError as error:  # of parameters that are loaded on demand
        raise explained(error) from error
    except LesserModelError as error:
        raise lesser_model(path, error) from error
    except (DataError, ExportError) as error:
        raise NodeError(str(error)) from error
    except OSError as error:
        raise export_failure(path, error) from error


def _candidates(
    run: RunSpec, checkpoints: Sequence[Checkpoint], step: int | None
) -> Iterator[Callable[[], StoredModel]]:
    """Yield a loader for each model that the checkpoints may hold, newest first."""
    info = info_of(run.mode)
    if info.stored_model and step is None:
        yield partial(resolve_name(info.stored_model), run, checkpoints)
    needed = info.checkpoint_parts(run)
    shared: dict[tuple[int, int], dict[str, Checkpoint]] = {}
    private: list[Checkpoint] = []
    for checkpoint in latest_first(checkpoints, run.training.steps):
        manifest = checkpoint.manifest
        if step not in (None, manifest.version):
            continue
        if info.is_whole(manifest.part, manifest.note_bytes):
            private.append(checkpoint)
        elif not needed or manifest.part in needed:
            parts = shared.setdefault(manifest.order, {})
            if manifest.part not in parts or is_compact(parts[manifest.part]):
                parts[manifest.part] = checkpoint
    # A peer's private model counts epochs of its own, so only its step compares with the others.
    for (_, version), parts in shared.items():
        while private and private[0].manifest.version > version:
            yield partial(_load, run, [private.pop(0)], ())
        yield partial(_load, run, list(parts.values()), needed)
    for checkpoint in private:
        yield partial(_load, run, [checkpoint], ())


def _load(run: RunSpec, parts: Sequence[Checkpoint], needed: Sequence[str]) -> StoredModel:
    step = parts[0].manifest.version
    present = {part.manifest.part: part for part in parts}
    if missing := [name for name in needed if name not in present]:
        raise PartsMissingError(step, missing)
    if assemble := info_of(run.mode).assemble_parts:
        return StoredModel(step, resolve_name(assemble)(run, present))
    naming = info_of(run.mode).name_in_model
    name_of = resolve_name(naming) if naming else lambda part, name: name
    dtype = getattr(torch, run.model.dtype) if any(map(is_compact, parts)) else None
    parameters = {
        name_of(part.manifest.part, name): tensor.to(dtype)
        for part in parts
        for name, tensor in load_parameters(part).items()
    }
    return StoredModel(step, SpooledTensors(parameters))


def _first_readable(
    candidates: Sequence[Callable[[], StoredModel]], step: int | None
) -> StoredModel:
    problem: Exception | None = None
    for load in candidates:
        try:
            return load()
        except (CheckpointRefusedError, ExportError) as error:
            problem = problem or error
    if problem is not None:
        raise explained(problem) from problem
    raise NodeError(
        "there is no checkpoint to export" + ("" if step is None else f" at step {step}"),
        "`murmura checkpoints list` shows the stored steps",
    )


def explained(error: Exception) -> NodeError:
    """Turn a failure to load a model into an error with advice."""
    damaged = "the checkpoint is damaged: " if isinstance(error, CheckpointRefusedError) else ""
    hint = "start the nodes with `murmura run` and export while they run"
    if isinstance(error, PartsMissingError):
        hint += ", or name their state directories with --also DIR"
    older = (
        "`murmura checkpoints export PATH` writes the newest complete checkpoint, if there is one"
    )
    return NodeError(f"{damaged}{error}", f"{hint}; {older}")
