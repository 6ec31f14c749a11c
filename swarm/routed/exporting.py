"""Export stored experts. Loads torch."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from murmura.swarm.inputs.model_files.folder import is_gguf
from murmura.swarm.mode_info import ExportOptions
from murmura.swarm.results.expert_library.expert import BASE, Expert, find
from murmura.swarm.results.expert_library.files import write_library
from murmura.swarm.results.expert_library.merging import merge_helpful, merge_nearest
from murmura.swarm.results.export.facts import describe, export_facts
from murmura.swarm.results.export.result import ResultError
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.results.export.writing import write_export
from murmura.swarm.routed.scoring import explained, loss_of
from murmura.swarm.routed.stored import StoredExperts
from murmura.swarm.training.learner.personal import open_validation_task


def export_experts(
    path: Path, stored: StoredExperts, options: Mapping[str, Any], *, device: str
) -> dict[str, Any]:
    """Write a library or a single model. See `Result.export`."""
    if not path.parent.is_dir():
        raise ResultError(f"the directory {path.parent} does not exist")
    form = ExportOptions.of(options)
    with explained(f"cannot write {path}"):
        if not (experts := stored.experts()):
            raise ResultError(
                "this node has no experts yet",
                "they arrive when a member finishes training; see `murmura status`",
            )
        if options.get("personal"):
            return _export_personal(path, stored, device, form)
        if name := options.get("expert"):
            return _export_one(path, stored, find(experts, str(name)), form, {})
        count = options.get("merge-to", len(experts))
        if not isinstance(count, int) or count < 1:
            raise ResultError("the number of merged experts must be a positive integer")
        facts = _export_library(path, stored, merge_nearest(experts, count), form)
    if count < len(experts) and stored.run.teaches_facts:
        facts["warnings"] = ["merged experts forget some facts; check them with `murmura eval`"]
    return facts


def _export_library(
    path: Path, stored: StoredExperts, experts: list[Expert], options: ExportOptions
) -> dict[str, Any]:
    """A library's step is that of the expert that has trained longest."""
    if options.merge or is_gguf(path):
        raise ResultError(
            "a merged model or a GGUF file holds only one expert",
            "use `murmura export PATH --expert NAME` or `murmura export PATH --personal`",
        )
    size = write_library(path, stored.run, experts, stored.format.zeros(), options.dtype)
    about = describe(stored.run, max(expert.steps for expert in experts))
    return export_facts(path, about | {"experts": [expert.name for expert in experts]}, size)


def _export_personal(
    path: Path, stored: StoredExperts, device: str, options: ExportOptions
) -> dict[str, Any]:
    library = stored.library(device)
    loss = loss_of(library, open_validation_task(stored.run, stored.folder))
    if (merged := merge_helpful(library.experts(), loss)) is BASE:
        raise ResultError("no expert lowers the loss on your data", "see `murmura experts --score`")
    return _export_one(path, stored, merged, options, {"validation_loss": round(loss(merged), 4)})


def _export_one(
    path: Path, stored: StoredExperts, expert: Expert, options: ExportOptions, about: dict[str, Any]
) -> dict[str, Any]:
    model = StoredModel(expert.steps, expert.adapters or stored.format.zeros(), about)
    return write_export(path, stored.run, model, options) | {"expert": expert.name}
