"""A model that was read from checkpoints, for an export without a running node."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch import Tensor

from murmura.swarm.results.export.single_file import ExportError, read_export
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.module import PARAMETERS
from murmura.swarm.runtime.hosting.spool import SpooledTensors
from murmura.swarm.runtime.state.checkpoint import Checkpoint, CheckpointRefusedError
from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint
from murmura.swarm.runtime.state.checksums import sha256_of
from murmura.swarm.runtime.state.inventory import StartFile
from murmura.swarm.runtime.state.portable import parameters_in

_NAMED_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class StoredModel:
    step: int
    parameters: Mapping[str, Tensor]
    about: Mapping[str, Any] = field(default_factory=dict)
    """Metadata that the mode adds to the export."""
    flaw: str = ""
    """Why it is less than the trained model, as in `2 experts were given up`."""
    warnings: tuple[str, ...] = ()
    """What the status of a running node would say about it."""


class PartsMissingError(ExportError):
    """Parts of the model are on other machines."""

    def __init__(self, step: int, parts: Collection[str]) -> None:
        names = ", ".join(list(parts)[:_NAMED_MAX])
        more = f" and {len(parts) - _NAMED_MAX} more" if len(parts) > _NAMED_MAX else ""
        super().__init__(f"parts of the model at step {step} are on other machines: {names}{more}")


def load_parameters(checkpoint: Checkpoint) -> dict[str, Tensor]:
    """Return a checkpoint's parameters, without optimizer state. Raises CheckpointRefusedError."""
    parameters = parameters_of(load_checkpoint(checkpoint, None))
    lean = {name: tuple(p.shape) for name, p in parameters.items() if p.dtype == torch.bfloat16}
    layout = FlatLayout(lean)  # 16-bit experts, in the local model of a peer that trains alone
    widened = layout.views(spool.empty(layout.elements, torch.float32, checkpoint.folder))
    for name, view in widened.items():
        spool.copy_into(view, parameters[name])
    return SpooledTensors(parameters | widened)


def load_start(start: StartFile) -> StoredModel:
    """Return the model from which an amendment starts. Raises CheckpointRefusedError, ExportError."""
    try:
        sha256 = sha256_of(start.path)
    except OSError as error:
        raise CheckpointRefusedError(f"{start.path} cannot be read: {error.strerror}") from error
    if sha256 != start.sha256:
        raise CheckpointRefusedError(f"{start.path} does not match the hash in its amendment")
    return StoredModel(start.step, parameters_in(read_export(start.path)[1]))


def parameters_of(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the parameters in a part's state, under their names in the module."""
    prefix = f"{PARAMETERS}/"
    parameters = {
        name.removeprefix(prefix): tensor
        for name, tensor in state.items()
        if name.startswith(prefix)
    }
    return SpooledTensors(parameters)
