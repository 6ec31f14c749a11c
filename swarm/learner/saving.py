"""A whole model that was trained, as people keep it: one file, or a folder where its kind has one."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from murmura.protocols.run import ChatsSpec, HuggingFaceSpec, RunSpec
from murmura.protocols.schema import encode
from murmura.swarm.data.errors import DataError
from murmura.swarm.state.export import write_tensors


def describe(run: RunSpec, step: int) -> dict[str, Any]:
    """Return the metadata of every export, from which the model can be built without the run."""
    return {
        "model": encode(run.model),
        "run": run.name,
        "run_id": str(run.run_id),
        "step": min(step, run.training.steps),  # retries of the final round count past the end
    }


def save_model(
    path: Path,
    run: RunSpec,
    parameters: Mapping[str, Tensor],
    about: Mapping[str, Any],
    *,
    merge: bool = False,
    dtype: str = "",
) -> int:
    """Write a model, and return its size in bytes. Raises DataError, OSError.

    Args:
      merge: write the whole model also where adapters are trained.
    """
    if isinstance(run.model, HuggingFaceSpec):
        from murmura.swarm.huggingface.saving import save_folder

        turns = run.data.turns if isinstance(run.data, ChatsSpec) else None
        return save_folder(path, run.model, parameters, about, merge=merge, turns=turns)
    if merge:
        raise DataError("this run trains the whole model: there is nothing to merge")
    return write_tensors(path, parameters, about)
