"""Gather a trained model from the swarm: every stage's parameters, all of the same step."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio
from torch import Tensor

from murmura.protocols.learning.validation import Validation
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import AS_TRAINED, ExportOptions
from murmura.swarm.pipeline.copies.stored import best_stored, stored_best_stage, stored_model_state
from murmura.swarm.pipeline.gathering import Gathering
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.pipeline.stage.best import wire_name
from murmura.swarm.pipeline.stage.parts import parameter_specs, part_name
from murmura.swarm.results.export.single_file import check_stages
from murmura.swarm.results.export.stored_model import StoredModel, parameters_of
from murmura.swarm.results.export.writing import write_export
from murmura.swarm.runtime.hosting.spool import SpooledTensors
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.best_files import WHOLE_MODEL, BestPart
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError
from murmura.swarm.runtime.state.transfer import Fetch, FetchError


async def export_run(
    peer: PipelinePeer,
    resources: Resources,
    path: Path,
    options: ExportOptions = AS_TRAINED,
    copies: Path | None = None,
) -> dict[str, Any]:
    """Gather the model and write it. Raises FetchError, and OSError and DataError from writing.

    Args:
      copies: The run's directory, if it has copies that can stand in for absent hosts.
    """
    model = await Gathering(peer, resources, _spool_folder(path), copies).run()
    return await _write(path, peer.run_spec, model, options)


async def export_stored(
    run: RunSpec, folder: Path, path: Path, options: ExportOptions
) -> dict[str, Any]:
    """Write the newest model of which this node has all stages. Raises what `export_run` raises."""
    found = await trio.to_thread.run_sync(stored_model_state, folder, run)
    if found is None:
        raise FetchError("a stage's host is missing, and this node has no complete copy yet")
    step, states = found
    parameters = {name: t for state in states for name, t in parameters_of(state).items()}
    facts = await _write(path, run, StoredModel(step, SpooledTensors(parameters)), options)
    warning = f"a stage's host is missing, so this is the last complete copy, of step {step:,}"
    return facts | {"warnings": [warning]}


async def export_best(
    peer: PipelinePeer,
    resources: Resources,
    store: BestStore,
    path: Path,
    options: ExportOptions,
    copies: Path | None = None,
) -> dict[str, Any]:
    """Write the model with the lowest validation loss. Raises what `export_run` raises."""
    if (best := store.history.best) is None:
        raise FetchError("no model has been evaluated yet")
    if copies is not None:
        best = await trio.to_thread.run_sync(best_stored, copies, peer.run_spec, best)
    pipeline = pipeline_of(peer.run_spec)
    about = {"validation_loss": best.loss}
    if best.step == pipeline.steps:
        return await export_run(peer, resources, path, options, copies) | about
    parameters = await best_parameters(peer, resources, store, best, _spool_folder(path), copies)
    model = StoredModel(best.step, SpooledTensors(parameters), about)
    return await _write(path, peer.run_spec, model, options)


async def best_parameters(
    peer: PipelinePeer,
    resources: Resources,
    store: BestStore,
    best: Validation,
    folder: Path,
    copies: Path | None = None,
) -> dict[str, Tensor]:
    """Gather a retained model. One from before a recut is in one piece. Raises FetchError."""
    with suppress(CheckpointRefusedError):
        return dict(await trio.to_thread.run_sync(store.load, BestPart(WHOLE_MODEL, best)))
    parameters: dict[str, Tensor] = {}
    for stage in range(peer.settings.stages):
        copied = None
        if copies is not None:
            copied = await trio.to_thread.run_sync(
                stored_best_stage, copies, peer.run_spec, stage, best
            )
        parameters |= copied or await _best_stage(peer, resources, store, stage, best, folder)
    return parameters


async def _best_stage(
    peer: PipelinePeer,
    resources: Resources,
    store: BestStore,
    stage: int,
    best: Validation,
    folder: Path,
) -> Mapping[str, Tensor]:
    part = BestPart(part_name(stage), best)
    with suppress(CheckpointRefusedError):
        return await trio.to_thread.run_sync(store.load, part)
    specs = await resources.compute.run_own(parameter_specs, peer.run_spec, stage)
    # A member that has since moved to another stage may be the only one that retains this one.
    members = sorted(peer.ledger.view.members, key=lambda member: member.stage != stage)
    fetch = Fetch(
        resources.caller,
        resources.codec,
        specs,
        part=wire_name(part),
        version=best.step,
        folder=folder,
    )
    try:
        return (await fetch.run([m.peer for m in members if m.peer != peer.me])).tensors
    except FetchError as error:
        raise FetchError(
            f"no member supplied stage {stage} of step {best.step}, the best that this node has"
            f" seen; its hosts may have left, or this node joined after a better step ({error})"
        ) from error


def _spool_folder(path: Path) -> Path:
    """Return a directory on the export's own disk, which was chosen to hold a whole model."""
    return next(folder for folder in (path, *path.absolute().parents) if folder.is_dir())


async def _write(
    path: Path, run: RunSpec, model: StoredModel, options: ExportOptions
) -> dict[str, Any]:
    """Write on a separate thread: it can take minutes, and training needs the node's own."""

    def write() -> dict[str, Any]:
        check_stages(run, model.parameters)
        return write_export(path, run, model, options)

    return await trio.to_thread.run_sync(write, abandon_on_cancel=True)
