"""The exported library: a `peft` directory for each expert, and an index with their keys.

experts.json    each expert's name, authors and key
NAME/           its adapters
base/           adapters that change nothing, for prompts that fit no expert
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import torch
from torch import Tensor

from murmura.protocols.run import RunSpec
from murmura.protocols.schema import Natural, Positive, SchemaError, Size, decode, encode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import load_adapters
from murmura.swarm.inputs.huggingface.causal_lm import PREFIX
from murmura.swarm.inputs.huggingface.loading import Target
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.model_files.folder import EXPERTS_INDEX
from murmura.swarm.mode_info import ExportOptions
from murmura.swarm.results.expert_library.expert import BASE, Expert, Key
from murmura.swarm.results.expert_library.library import Library
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.results.export.writing import write_export
from murmura.swarm.runtime.state.files import replacing, write_all


@dataclass(frozen=True, slots=True, kw_only=True)
class _Entry:
    name: Annotated[str, Size(1, 255)]
    authors: tuple[str, ...]
    steps: Natural
    prompts: Positive
    key: Annotated[tuple[float, ...], Size(1, 1 << 20)]

    def __post_init__(self) -> None:
        if Path(self.name).name != self.name or self.name.startswith("."):
            raise SchemaError("name", "must name a directory of the library")


@dataclass(frozen=True, slots=True)
class _Index:
    experts: tuple[_Entry, ...]


def write_library(
    path: Path, run: RunSpec, experts: Sequence[Expert], zeros: Mapping[str, Tensor], dtype: str
) -> int:
    """Write or update a library, and return its size in bytes. Raises DataError, OSError.

    Args:
      zeros: the adapters of the base model.
    """
    if (path / EXPERTS_INDEX).is_file():
        for gone in {e.name for e in _read_index(path).experts} - {e.name for e in experts}:
            shutil.rmtree(path / gone, ignore_errors=True)
    elif path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise DataError(f"{path} is not a library of experts: name a new directory")
    path.mkdir(exist_ok=True)
    entries = tuple(
        _Entry(
            name=e.name,
            authors=e.authors,
            steps=e.steps,
            prompts=e.key.prompts,
            key=tuple(e.key.mean.tolist()),
        )
        for e in experts
    )
    # The index comes first, so that an interrupted export is recognized as ours.
    with replacing(path / EXPERTS_INDEX) as file:
        write_all(file, json.dumps(encode(_Index(entries))).encode() + b"\n")
    size = 0
    options = ExportOptions(merge=False, dtype=dtype)
    for expert in (BASE, *experts):
        model = StoredModel(expert.steps, expert.adapters or zeros)
        size += write_export(path / expert.name, run, model, options)["bytes"]
    return size


def open_library(path: Path, target: Target | None = None) -> Library:
    """Load an exported library. Raises DataError, DeviceError, OSError."""
    model = open_folder(path / BASE.name, merge=False, target=target)
    shapes = {n: p.shape for n, p in model.module.named_parameters() if p.requires_grad}
    width = model.module.network.config.get_text_config().hidden_size  # type: ignore[operator, union-attr]
    experts = []
    for entry in _read_index(path).experts:
        base, _, stored = load_adapters(path / entry.name)
        adapters = {PREFIX + name: tensor for name, tensor in stored.items()}
        fits = {name: t.shape for name, t in adapters.items()} == shapes and len(entry.key) == width
        if not fits or base != model.folder:
            raise DataError(f"{path / entry.name} does not belong to this library")
        key = Key(torch.tensor(entry.key), entry.prompts)
        experts.append(Expert(entry.name, adapters, key, entry.authors, entry.steps))
    return Library(model, lambda: experts)


def _read_index(path: Path) -> _Index:
    try:
        return decode(_Index, json.loads((path / EXPERTS_INDEX).read_bytes()))
    except (ValueError, RecursionError) as error:
        raise DataError(f"{path / EXPERTS_INDEX} cannot be read: {error}") from error
