"""Reads stages from this node's checkpoints and copies. All functions block."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path

import torch
from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.protocols.learning.validation import Validation
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.copies.compact import expand, is_state_of
from murmura.swarm.pipeline.recovery.stored_evidence import judged
from murmura.swarm.pipeline.stage.parts import part_name
from murmura.swarm.runtime.state.best_files import BestPart, scan_best
from murmura.swarm.runtime.state.checkpoint import FOLDER, Checkpoint, CheckpointRefusedError
from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint
from murmura.swarm.runtime.state.copy_files import is_compact
from murmura.swarm.runtime.state.inventory import inventory_of
from murmura.swarm.runtime.state.portable import is_usable, portable_specs, portable_state
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.runtime.state.whole_models import whole_models

log = logging.getLogger(__name__)


def stored_state(
    folder: Path, run: RunSpec, stage: int, step: int, *, exact: bool = False
) -> dict[str, Tensor] | None:
    """Return a stage's state after a step, if the run's directory has it."""
    found = (c for c in stored_stages(folder, run) if not (exact and is_compact(c)))
    return _first_intact(run, found, stage, step)


def stored_model_state(folder: Path, run: RunSpec) -> tuple[int, list[dict[str, Tensor]]] | None:
    """Return the newest step of which the run's directory has all stages, and their states."""
    return model_state(run, stored_stages(folder, run))


def model_state(
    run: RunSpec, found: list[Checkpoint]
) -> tuple[int, list[dict[str, Tensor]]] | None:
    """Like `stored_model_state`, among these checkpoints and copies."""
    stages = range(pipeline_of(run).stages)
    for model in whole_models(found, list(map(part_name, stages))):
        states = [
            state for s in stages if (state := _first_intact(run, model.files, s, model.step))
        ]
        if len(states) == len(stages):
            return model.step, states
    return None


def portable_model_untrusted(
    run: RunSpec, found: list[Checkpoint], parameters: Mapping[str, Mapping[str, TensorSpec]]
) -> tuple[int, dict[str, Tensor]] | None:
    """Like `model_state`, as in `swarm.runtime.state.portable`. None if training cannot continue from it.

    Args:
      parameters: those of each stage, by its part's name.
    """
    fitting = [
        c
        for c in sorted(found, key=is_compact)
        if is_state_of(
            c.manifest.tensors, parameters.get(c.manifest.part, {}), is_compact=is_compact(c)
        )
    ]
    try:
        if (model := model_state(run, fitting)) is None:
            return None
        state = {name: t for stage in model[1] for name, t in portable_state(stage).items()}
    except (RuntimeError, ValueError, IndexError) as error:  # scales or types that do not fit
        log.warning("a stored state is invalid: %s", error)
        return None
    expected = portable_specs(
        {n: spec for specs in parameters.values() for n, spec in specs.items()}
    )
    return (model[0], state) if expected_specs(state) == expected and is_usable(state) else None


def best_stored(folder: Path, run: RunSpec, known: Validation) -> Validation:
    """Return `known`, unless the run's directory has a better model, from before this node joined."""
    stages = Counter(part.validation for part in scan_best(folder / FOLDER, run.run_id)[0])
    whole = (found for found, count in stages.items() if count == pipeline_of(run).stages)
    return min((known, *whole), key=lambda validation: validation.loss)


def stored_best_stage(
    folder: Path, run: RunSpec, stage: int, best: Validation
) -> dict[str, Tensor] | None:
    """Return a stage's parameters in an evaluated model, if the run's directory has them."""
    checkpoint = scan_best(folder / FOLDER, run.run_id)[0].get(BestPart(part_name(stage), best))
    return _first_intact(run, [checkpoint] if checkpoint else [], stage, best.step)


def stored_stages(folder: Path, run: RunSpec) -> list[Checkpoint]:
    """List the checkpoints and copies that are not undone, the exact ones first."""
    return judged(inventory_of(folder, run)).states


def as_state(run: RunSpec, checkpoint: Checkpoint, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Turn the tensors of a checkpoint or copy into a state that a stage can load."""
    if not is_compact(checkpoint):
        return tensors
    return expand(tensors, getattr(torch, run.model.dtype), pipeline_of(run).optimizer.state_bits)


def _first_intact(
    run: RunSpec, found: Iterable[Checkpoint], stage: int, step: int
) -> dict[str, Tensor] | None:
    for checkpoint in found:
        if (checkpoint.manifest.part, checkpoint.manifest.version) == (part_name(stage), step):
            try:
                return as_state(run, checkpoint, load_checkpoint(checkpoint, None))
            except CheckpointRefusedError as error:
                log.error("checkpoint refused: path=%s reason=%s", checkpoint.file, error)
    return None
