"""Export the model with the lowest validation loss, without a running node. Loads torch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from murmura.node.errors import NodeError
from murmura.node.modes import info_of
from murmura.node.stored.exports.checkpoints import explained, export_checkpoints, write_model
from murmura.node.stored.exports.options import no_best_model
from murmura.protocols.learning.validation import Validation, ValidationHistory, best_model_warnings
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import AS_TRAINED, ExportOptions
from murmura.swarm.results.export.stored_model import PartsMissingError, StoredModel
from murmura.swarm.runtime.hosting.spool import SpooledTensors
from murmura.swarm.runtime.state.best_files import WHOLE_MODEL, BestPart
from murmura.swarm.runtime.state.checkpoint import Checkpoint, CheckpointRefusedError
from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint


def export_best(
    path: Path,
    run: RunSpec,
    retained: Mapping[BestPart, Checkpoint],
    histories: Sequence[ValidationHistory],
    checkpoints: Sequence[Checkpoint],
    options: ExportOptions = AS_TRAINED,
) -> dict[str, Any]:
    """Write the best complete model, and return facts and `warnings` about it. Raises NodeError.

    Args:
      checkpoints: the regular ones, which hold a pipeline's final model.
    """
    known = {part.validation for part in retained} | {h.best for h in histories if h.best}
    ranked = sorted(known, key=lambda validation: (validation.loss, validation.step))
    if not ranked:
        raise no_best_model()
    best = chosen = ranked[0]
    if best.step == run.training.steps and BestPart(WHOLE_MODEL, best) not in retained:
        facts = export_checkpoints(path, run, checkpoints, step=best.step, options=options)
    else:
        chosen, model = _first_complete(run, retained, ranked)
        facts = write_model(path, run, model, options)
    if chosen == best:
        warnings = best_model_warnings(best.step, run.first_step)
    else:
        warnings = [
            f"this is step {chosen.step:,}; step {best.step:,} had a lower validation loss"
            f" ({best.loss:.4g}), but its checkpoint is incomplete or damaged"
        ]
    return facts | {"validation_loss": chosen.loss, "warnings": warnings}


def _first_complete(
    run: RunSpec, retained: Mapping[BestPart, Checkpoint], ranked: Sequence[Validation]
) -> tuple[Validation, StoredModel]:
    all_whole = {part.name for part in retained} == {WHOLE_MODEL}
    problems: list[NodeError] = []
    for validation in ranked:
        is_whole = all_whole or BestPart(WHOLE_MODEL, validation) in retained
        names = (WHOLE_MODEL,) if is_whole else info_of(run.mode).checkpoint_parts(run)
        try:
            return validation, _load(retained, names, validation)
        except (CheckpointRefusedError, PartsMissingError) as error:
            problems.append(explained(error))
    raise problems[0]


def _load(
    retained: Mapping[BestPart, Checkpoint], names: Sequence[str], validation: Validation
) -> StoredModel:
    parts = [BestPart(name, validation) for name in names]
    if missing := [part.name for part in parts if part not in retained]:
        raise PartsMissingError(validation.step, missing)
    parameters = {
        name: tensor
        for part in parts
        for name, tensor in load_checkpoint(retained[part], None).items()
    }
    return StoredModel(
        validation.step, SpooledTensors(parameters), {"validation_loss": validation.loss}
    )
