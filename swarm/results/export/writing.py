"""The one path by which every mode, running or stopped, writes an export."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.lineage import lineage_after
from murmura.protocols.schema import encode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.model_files.folder import is_gguf
from murmura.swarm.mode_info import EXPORT_DTYPES, ExportOptions, Merge
from murmura.swarm.results.export.facts import describe, export_facts
from murmura.swarm.results.export.identity import checked
from murmura.swarm.results.export.single_file import write_tensors
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.runtime.state.start import PARAMETERS_SUFFIX


def write_export(
    path: Path, run: RunSpec, model: StoredModel, options: ExportOptions
) -> dict[str, Any]:
    """Write a model, and return the facts that `murmura export` prints.

    Raises DataError and OSError, and LesserModelError before anything is replaced.
    """
    parameters = model.parameters
    if (guard := options.guard) is not None:
        guard.check_step(model.step, model.flaw)
        if model.step >= run.training.steps:
            parameters = checked(parameters, partial(guard.check_hash, flaw=model.flaw))
    about = describe(run, model.step) | dict(model.about)
    size = save_model(path, run, parameters, about, merge=options.merge, dtype=options.dtype)
    return export_facts(path, about, size)


def save_model(
    path: Path,
    run: RunSpec,
    parameters: Mapping[str, Tensor],
    about: Mapping[str, Any],
    *,
    merge: Merge = None,
    dtype: str = "",
) -> int:
    """Write a model, and return its size in bytes. Raises DataError, OSError.

    Args:
      merge: merge adapters into the base model, and write all of it.
      dtype: one of `EXPORT_DTYPES`, or empty for the run's default.
    """
    if path.suffix == PARAMETERS_SUFFIX:  # sent to members, so it names no local path
        return write_tensors(path, parameters, {"step": about["step"]})
    if dtype and dtype not in EXPORT_DTYPES:
        raise DataError(f"the dtype must be one of {', '.join(EXPORT_DTYPES)}")
    if is_gguf(path):
        from murmura.swarm.results.export.gguf.writing import save_gguf

        original = merge == "original"
        return save_gguf(path, run, parameters, step=about["step"], dtype=dtype, original=original)
    if run.model.directory is not None:
        from murmura.swarm.results.export.huggingface.saving import save_folder

        model = run.model.require(HuggingFaceSpec)
        about = {**about, "lineage": encode(lineage_after(run, about["step"]))}
        return save_folder(
            path,
            model,
            parameters,
            about,
            merge=merge,
            dtype=dtype,
            data=run.data,
            greedy=run.is_greedy,
        )
    if merge:
        raise DataError("this run trains the whole model: there is nothing to merge")
    if dtype and any(str(tensor.dtype) != f"torch.{dtype}" for tensor in parameters.values()):
        raise DataError(
            f"only Hugging Face models can be converted to {dtype}; built-in models are exported"
            " in the dtype that they were trained in"
        )
    return write_tensors(path, parameters, about)
