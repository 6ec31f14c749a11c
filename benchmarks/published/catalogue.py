"""Takes each published checkpoint through `murmura new`, and tunes a shrunken copy of it."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from murmura.swarm.inputs.model_files.extra import quietly
from testkit.catalogue.checkpoint import Checkpoint
from testkit.catalogue.creating import creator
from testkit.catalogue.models import CATALOGUE
from testkit.catalogue.tuning import check_tuning


def figures() -> dict[str, Any]:
    with creator() as create:
        models = {name: create(name) for name in CATALOGUE}
    for name, result in models.items():
        result["problem"] = result["problem"] or _tuning_problem(CATALOGUE[name])
    return {
        "catalogue_size": len(models),
        "catalogue_failures": sum(bool(result["problem"]) for result in models.values()),
        "new_peak_gb": max(result["peak_gb"] for result in models.values()),
        "catalogue": models,
    }


def _tuning_problem(checkpoint: Checkpoint) -> str:
    """Train all parameters of the whole model, and adapters in stages."""
    for stages, bits in (1, None), (3, 32):
        with tempfile.TemporaryDirectory() as folder, quietly():
            try:
                check_tuning(checkpoint, Path(folder), stages=stages, bits=bits)
            except Exception as error:  # noqa: BLE001 - every kind of failure counts
                return f"shrunken, in {stages} stages: {error!r}"
    return ""
