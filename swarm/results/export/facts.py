"""What an export says about itself. Does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from murmura.protocols.run import RunSpec
from murmura.protocols.schema import encode

_OPTIONAL_FACTS: Final = (
    "validation_loss",
    "models",
    "moe",
    "trunks",
    "expert_steps_min",
    "expert_steps_max",
    "experts",
    "expert",
    "unchecked_steps",
)
"""Facts of some exports. They are None where they do not apply."""


def describe(run: RunSpec, step: int) -> dict[str, Any]:
    """Return the metadata of every export, from which the model can be built without the run."""
    return {
        "model": encode(run.model),
        "run": run.name,
        "run_id": str(run.run_id),
        "step": min(step, run.training.steps),  # retries of the final round count past the end
    }


def export_facts(path: Path, about: Mapping[str, Any], size: int) -> dict[str, Any]:
    """Complete the facts of `describe` and of a mode, so that all exports have the same keys."""
    absent = {key: None for key in _OPTIONAL_FACTS if key not in about}
    return {"path": str(path), **about, **absent, "bytes": size}
