"""Read the model of a moe run from the state directories of stopped nodes.

Every expert counts its own steps, and a node keeps old checkpoints of experts that have since moved
to other hosts, so the checkpoints alone do not show which of them are current. A node therefore
writes an inventory when it stops gracefully, and removes it when it starts. A finished run needs
none, because the hashes of its parts are recorded (`moe.result.result_store`).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.moe.planning.final_record import final_notes, final_records
from murmura.moe.planning.info import TRUNK, checkpoint_parts
from murmura.moe.result.result_store import ResultStore, hash_of
from murmura.moe.storage.disk import part_name
from murmura.moe.trunk.architecture import architecture_of
from murmura.protocols.ids import RunID
from murmura.protocols.models.model_records import usable
from murmura.protocols.models.state_calls import PartName
from murmura.protocols.moe.result.messages import FinalModel
from murmura.protocols.moe.result.setbacks import flaw_of, warnings_of
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import Natural, SchemaError, decode, encode
from murmura.swarm.results.export.single_file import ExportError
from murmura.swarm.results.export.stored_model import (
    PartsMissingError,
    StoredModel,
    load_parameters,
)
from murmura.swarm.runtime.state.checkpoint import FOLDER, Checkpoint, CheckpointRefusedError
from murmura.swarm.runtime.state.sealed import FileRefusedError, read_sealed, write_sealed

log = logging.getLogger(__name__)

UNSEALED: Final = "the members have not yet agreed on the run's result"
_EARLIER: Final = "this model is from before the last amendment"
_MIXED: Final = (
    "some experts may be from older backups; for their last states, export while all hosts run, or"
    " stop them and use `murmura export PATH --also DIR`"
)
INVENTORY: Final = "inventory.msgpack"
"""Among the checkpoints, so that it is deleted and put aside with them."""


@dataclass(frozen=True, slots=True)
class HeldPart:
    name: PartName
    epoch: Natural
    version: Natural


@dataclass(frozen=True, slots=True)
class Inventory:
    """What a node held when it stopped."""

    parts: tuple[HeldPart, ...]
    trainers: Natural
    """How many trunks a live export averages, this node's included."""
    seals: bool = False
    """False for releases before 0.9, which finish without recording the final model."""


def store_inventory(folder: Path, run: RunID, inventory: Inventory | None) -> None:
    """Write the inventory below a run's directory, or remove it. Blocks, and never raises."""
    path = folder / FOLDER / INVENTORY
    try:
        if inventory is None:
            path.unlink(missing_ok=True)
        else:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_sealed(path, run, encode(inventory))
    except OSError as error:
        log.error("cannot update %s: %s", path, error.strerror)


def stored_model(run: RunSpec, checkpoints: Sequence[Checkpoint]) -> StoredModel:
    """Return the final model, or else the current one. Raises ExportError, CheckpointRefusedError."""
    folders = dict.fromkeys(c.folder.parent.parent for c in checkpoints)
    stores = [ResultStore(folder, run) for folder in folders]
    final = next(filter(None, (store.read_model() for store in stores)), None)
    if final is not None:
        try:
            model = _final(run, run.training.steps, final, stores, checkpoints)
        except PartsMissingError as error:
            if not (found := _earlier(run, stores, checkpoints)):
                raise
            model = replace(found, warnings=(*found.warnings, str(error)))
    else:
        try:
            model = _unfinished(run, checkpoints)
        except ExportError:
            if not (found := _earlier(run, stores, checkpoints) or _mixed(run, checkpoints)):
                raise
            model = found
    setbacks = [setback for store in stores for setback in store.read_setbacks()]
    return replace(
        model,
        flaw=model.flaw or flaw_of(setbacks),
        warnings=(*model.warnings, *warnings_of(setbacks)),
    )


def _earlier(
    run: RunSpec, stores: Sequence[ResultStore], checkpoints: Sequence[Checkpoint]
) -> StoredModel | None:
    """Return the model with which the run had finished before an amendment."""
    notes = final_notes(checkpoints)
    for record in usable(final_records(run, checkpoints, checkpoint_parts(run))):
        position = record.position
        with suppress(CheckpointRefusedError, PartsMissingError):
            model = _final(run, position.step, notes[position].model, stores, checkpoints)
            return replace(model, flaw=_EARLIER, warnings=(_EARLIER,))
    return None


def _mixed(run: RunSpec, checkpoints: Sequence[Checkpoint]) -> StoredModel | None:
    """Return the newest state of each part, unless it could pass for the final model."""
    if any(c.folder.parent.name != FOLDER for c in checkpoints):  # a full checkpoint is better
        return None
    newest = _newest(checkpoints)
    names = checkpoint_parts(run)
    if not newest.keys() >= set(names):
        return None
    step, *versions = (newest[name].manifest.version for name in names)
    if step >= run.training.steps:
        return None
    about = {"trunks": 1, **step_facts(versions)}
    return StoredModel(step, assemble_parts(run, newest), about, warnings=(_MIXED,))


def _final(
    run: RunSpec,
    steps: int,
    final: FinalModel,
    stores: Sequence[ResultStore],
    checkpoints: Sequence[Checkpoint],
) -> StoredModel:
    """A node that had no room for a copy has only the checkpoints of its own parts."""
    names = checkpoint_parts(run)
    hashes = dict(zip(names, (final.trunk, *final.experts), strict=True))
    versions = dict(zip(names, (steps, *final.versions), strict=True))
    candidates = defaultdict[str, list[Checkpoint]](list)
    for checkpoint in checkpoints:
        if checkpoint.manifest.version in (steps, versions.get(checkpoint.manifest.part)):
            candidates[checkpoint.manifest.part].append(checkpoint)
    copied = set[bytes]().union(*(store.present(hashes.values()) for store in stores))
    if missing := [name for name in names if hashes[name] not in copied and not candidates[name]]:
        raise PartsMissingError(steps, missing)

    def load(name: str) -> Mapping[str, Tensor]:
        for store in stores:
            if parameters := store.read_part(hashes[name]):
                return parameters
        for checkpoint in candidates[name]:
            with suppress(CheckpointRefusedError):
                if hash_of(parameters := load_parameters(checkpoint)) == hashes[name]:
                    return parameters
        raise CheckpointRefusedError(f"no copy of {name} here matches the final model")

    parameters = architecture_of(run).assemble(load(TRUNK), lambda uid: load(part_name(uid)))
    return StoredModel(steps, parameters, {"trunks": final.trunks, **step_facts(final.versions)})


def _unfinished(run: RunSpec, checkpoints: Sequence[Checkpoint]) -> StoredModel:
    """Return the mean of the trunks with every expert."""
    current: list[Checkpoint] = []
    trainers = 1
    seals = True
    for folder in dict.fromkeys(c.folder.parent for c in checkpoints):
        if folder.name == FOLDER:
            inventory = _read_inventory(folder, run.run_id)
            trainers = max(trainers, inventory.trainers)
            seals &= inventory.seals
            current += _current(inventory, [c for c in checkpoints if c.folder.parent == folder])
    trunks = [c for c in current if c.manifest.part == TRUNK]
    experts = {part: c for part, c in _newest(current).items() if part != TRUNK}
    step = max((c.manifest.version for c in trunks), default=0)
    if step >= run.training.steps:  # a trainer that left early has no share in the final model
        trunks = [trunk for trunk in trunks if trunk.manifest.version == step]
    if run.settings(MoeSpec).recipe:  # its trainers end with the same trunk
        trunks = [trunk for trunk in trunks if trunk.manifest.version == step][:1]
        trainers = 1
    missing = [part for part in checkpoint_parts(run) if part != TRUNK and part not in experts]
    if len(trunks) < trainers:
        missing.insert(0, f"{trainers - len(trunks)} of {trainers} trunks")
    if missing:
        raise PartsMissingError(step, missing)

    parameters = _assemble(run, _mean(trunks), experts)
    versions = [expert.manifest.version for expert in experts.values()]
    model = StoredModel(step, parameters, {"trunks": len(trunks), **step_facts(versions)})
    if seals and step >= run.training.steps:
        return replace(model, flaw=UNSEALED, warnings=(f"this is not the final model: {UNSEALED}",))
    return model


def step_facts(versions: Sequence[int]) -> dict[str, int]:
    """Return what an export says about its experts' steps: nothing until they are known."""
    if not versions:
        return {}
    return {"expert_steps_min": min(versions), "expert_steps_max": max(versions)}


def assemble_parts(run: RunSpec, parts: Mapping[str, Checkpoint]) -> Mapping[str, Tensor]:
    """Return the parameters of a full checkpoint. Raises CheckpointRefusedError."""
    return _assemble(run, load_parameters(parts[TRUNK]), parts)


def _assemble(
    run: RunSpec, trunk: Mapping[str, Tensor], parts: Mapping[str, Checkpoint]
) -> Mapping[str, Tensor]:
    return architecture_of(run).assemble(trunk, lambda uid: load_parameters(parts[part_name(uid)]))


def _mean(trunks: Sequence[Checkpoint]) -> dict[str, Tensor]:
    loaded = [load_parameters(trunk) for trunk in trunks]
    return {name: torch.stack([each[name] for each in loaded]).mean(dim=0) for name in loaded[0]}


def _read_inventory(folder: Path, run: RunID) -> Inventory:
    try:
        return decode(Inventory, read_sealed(folder / INVENTORY, run))
    except (FileRefusedError, SchemaError) as error:
        raise ExportError(
            f"the experts in {folder} may be out of date: their node has recorded no graceful stop"
        ) from error


def _current(inventory: Inventory, checkpoints: Sequence[Checkpoint]) -> list[Checkpoint]:
    """Return the checkpoint of each part that one node held. Raises ExportError."""
    newest = _newest(checkpoints)
    for part in inventory.parts:
        if part.name not in newest or newest[part.name].manifest.order < (part.epoch, part.version):
            raise ExportError(f"the last checkpoint of {part.name} is missing")
    return [newest[part.name] for part in inventory.parts]


def _newest(checkpoints: Sequence[Checkpoint]) -> dict[str, Checkpoint]:
    return {c.manifest.part: c for c in sorted(checkpoints, key=lambda c: c.manifest.order)}
