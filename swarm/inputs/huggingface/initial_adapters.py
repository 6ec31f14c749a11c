"""The adapters from which a run continues. Their file may come from a peer."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import adapts_ends, initial_matrix, stored_names
from murmura.swarm.inputs.model_files.folder import has_hash


def read_initial(spec: HuggingFaceSpec, network: nn.Module) -> dict[str, Tensor]:
    """Return the values for a model's or a stage's adapters, by name. Raises DataError.

    There are none if the run starts with new adapters. Those of the embedding and the head are new
    if the file lacks them, because further data may have untrained tokens.
    """
    if spec.adapters is None or spec.lora is None:
        return {}
    path = Path(spec.adapters_file).expanduser()
    if not has_hash(path, spec.adapters.sha256):
        raise DataError(f"{path} does not have the adapters from which this run starts")
    shapes = {name: p.shape for name, p in network.named_parameters() if p.requires_grad}
    try:
        with safe_open(path, "pt") as file:
            names = stored_names(file.keys(), Path(spec.folder))
            new = {name for name in shapes.keys() - names.keys() if adapts_ends(network, [name])}
            shapes = {name: shape for name, shape in shapes.items() if name not in new}
            for name, shape in shapes.items():
                if name not in names or file.get_slice(names[name]).get_shape() != list(shape):
                    raise DataError(f"the adapters do not fit the base model's {name}")
            found = {
                name: file.get_tensor(names[name]).to(torch.float32, copy=True) for name in shapes
            }
    except (SafetensorError, OSError) as error:
        raise DataError(f"the adapters cannot be read: {error}") from error
    if not all(tensor.isfinite().all() for tensor in found.values()):
        raise DataError("the adapters have values that are not finite")
    return found | {name: initial_matrix(network, spec.lora, name) for name in new}


def check_initial(spec: HuggingFaceSpec, network: nn.Module) -> None:
    """Check that the file has all of a whole model's adapters, and no more. Raises DataError."""
    used = read_initial(spec, network)
    with safe_open(spec.adapters_file, "pt") as file:
        if unused := stored_names(file.keys(), Path(spec.folder)).keys() - used.keys():
            raise DataError(f"the base model has no place for the adapters' {min(unused)[:200]!a}")
