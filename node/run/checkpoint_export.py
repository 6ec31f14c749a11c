"""A model out of checkpoints, without a swarm. Loads torch."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from murmura.node.errors import NodeError
from murmura.node.modes import info_of
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.data.errors import DataError
from murmura.swarm.hosting.module import PARAMETERS
from murmura.swarm.learner.saving import save_model
from murmura.swarm.state.checkpoint import Checkpoint, CheckpointRefusedError
from murmura.swarm.state.checkpoint_tensors import load_checkpoint
from murmura.swarm.state.export import ExportError, export_model


def export_checkpoints(
    path: Path,
    run: RunSpec,
    checkpoints: Sequence[Checkpoint],
    *,
    step: int | None,
    merge: bool = False,
) -> dict[str, Any]:
    """Write the newest whole model among the checkpoints, or that of `step`. Raises NodeError.

    Args:
      merge: see swarm.learner.saving.
    """
    problem = ""
    orders = {c.manifest.order for c in checkpoints if step in (None, c.manifest.version)}
    for order in sorted(orders, reverse=True):
        try:
            found = [c for c in checkpoints if c.manifest.order == order]
            size_bytes = _write(path, run, found, merge=merge)
        except (CheckpointRefusedError, ExportError, DataError) as error:
            problem = problem or f"step {order[1]}: {error}"
        except OSError as error:
            raise NodeError(f"cannot write {path}: {error.strerror}") from error
        else:
            return {"path": str(path), "run": run.name, "step": order[1], "bytes": size_bytes}
    problem = problem or "there is no checkpoint" + ("" if step is None else f" of step {step}")
    raise NodeError(problem, "--also DIR names the state folder of a node that holds the rest")


def _write(path: Path, run: RunSpec, checkpoints: Sequence[Checkpoint], *, merge: bool) -> int:
    info = info_of(run.mode)
    parts: dict[str, dict[str, Tensor]] = {}
    whole = [c for c in checkpoints if info.is_whole(c.manifest.part, c.manifest.note_bytes)][:1]
    for checkpoint in whole or checkpoints:
        if checkpoint.manifest.part not in parts:
            parts[checkpoint.manifest.part] = _parameters(load_checkpoint(checkpoint, None))
    version = checkpoints[0].manifest.version
    if run.mode == "pipeline" and not isinstance(run.model, HuggingFaceSpec):
        return export_model(path, run, step=version, stages=parts.values())
    needed = () if whole else info.checkpoint_parts(run)
    if lacking := sorted(set(needed) - parts.keys()):
        raise ExportError(f"{len(lacking)} parts are not here, {lacking[0]} among them")
    name_of = _naming(run)
    together = {
        name_of(part, name): tensor
        for part, parameters in parts.items()
        for name, tensor in parameters.items()
    }
    about = {"run": run.name, "run_id": str(run.run_id), "step": version}
    return save_model(path, run, together, about, merge=merge)


def _naming(run: RunSpec) -> Callable[[str, str], str]:
    """Return what a parameter of a part is called in the whole model."""
    module, _, name = info_of(run.mode).name_in_model.partition(":")
    if not module:
        return lambda part, name: name
    naming: Callable[[str, str], str] = getattr(importlib.import_module(module), name)
    return naming


def _parameters(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Leave the optimizer's moments out."""
    prefix = f"{PARAMETERS}/"
    return {
        name.removeprefix(prefix): tensor
        for name, tensor in tensors.items()
        if name.startswith(prefix)
    }
