"""Saves and loads a whole model as one safetensors file, which cannot execute code.

The file has all stages' parameters in C order, under their names in the whole model. Its metadata
describes the architecture, so `load_model` does not need the run.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, cast

from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import LayeredModelSpec
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.inputs.data.sequences import END_OF_FILE
from murmura.swarm.inputs.inference.text_model import TEMPERATURE, TextModel
from murmura.swarm.inputs.kinds.models.registry import build_stage, model_kind
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.inputs.models.cut import cut_for
from murmura.swarm.runtime.state.files import replacing
from murmura.swarm.runtime.state.tensor_file import write_safetensors
from murmura.swarm.runtime.tensors.wire import spec_of

_METADATA: Final = "murmura"


class ExportError(Exception):
    """The file is not a Murmura export, or the parameters do not form a whole model."""


def check_stages(run: RunSpec, parameters: Mapping[str, Tensor]) -> None:
    """Raise ExportError unless the stages' parameters add up to the run's built-in model."""
    model = run.model.layered
    if model is not None and model.directory is None:
        outline = model_kind(model).build_outline(cut_for(model, stages=1, stage=0))
        check_parameters(outline, parameters)


def write_tensors(path: Path, tensors: Mapping[str, Tensor], about: Mapping[str, Any]) -> int:
    """Write a safetensors file atomically and deterministically, and return its size in bytes."""
    metadata = {_METADATA: json.dumps(about, sort_keys=True)}
    # Wide types come first, so that every tensor is aligned.
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))
    specs = {name: spec_of(tensors[name]) for name in names}
    with replacing(path) as file:
        write_safetensors(file, specs, (tensors[name] for name in names), metadata)
        return file.tell()


def read_export(path: Path) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return an exported file's metadata and tensors. Raises ExportError."""
    try:
        with safe_open(path, framework="pt") as file:
            about = json.loads((file.metadata() or {})[_METADATA])
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - not a dict
        if not isinstance(about, dict):
            raise TypeError("its metadata is not a map")
    except (SafetensorError, OSError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise ExportError(f"{path} is not a model exported by murmura: {error}") from error
    return about, tensors


def read_parameters(path: Path) -> tuple[LayeredModelSpec, dict[str, Tensor]]:
    """Return an exported file's model and parameters, checked against each other. Raises ExportError."""
    about, parameters = read_export(path)
    try:
        spec: LayeredModelSpec = decode(cast("Any", LayeredModelSpec), about["model"], "model")
    except (KeyError, SchemaError) as error:
        raise ExportError(f"{path} is not a model exported by murmura: {error}") from error
    check_parameters(build_stage(spec, 1, 0, 0), parameters)
    return spec, parameters


def load_model(path: Path) -> tuple[LayeredModelSpec, StageModule]:
    """Return the exported model as one module, ready to use. Raises ExportError, UnknownModelError."""
    spec, parameters = read_parameters(path)
    module = build_stage(spec, 1, 0, 0)
    module.load_state_dict(parameters, strict=True)
    return spec, module.eval()


def check_parameters(module: nn.Module, parameters: Mapping[str, Tensor]) -> None:
    """Raise ExportError unless these are all of the module's parameters, with the right shapes."""
    needed = {
        name: (parameter.shape, parameter.dtype) for name, parameter in module.named_parameters()
    }
    given = {name: (tensor.shape, tensor.dtype) for name, tensor in parameters.items()}
    wrong = sorted(
        name for name in needed.keys() | given.keys() if needed.get(name) != given.get(name)
    )
    if wrong:
        raise ExportError(
            f"these are not the parameters of the whole model: {len(wrong)} are missing, unknown or of another shape, "
            f"the first is {wrong[0][:80]!r}"
        )


def sample(
    module: StageModule,
    prompt: bytes,
    *,
    length: int,
    seed: int,
    context: int,
    temperature: float = TEMPERATURE,
) -> bytes:
    """Return a prompt and its continuation, like `TextModel.continued` for a bare module."""
    model = TextModel(module, context, run="", step=0)
    added = model.continued(prompt, length=length, temperature=temperature, seed=seed)
    return (prompt or END_OF_FILE) + bytes(added)
