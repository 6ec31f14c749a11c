"""Write a model's weights as `save_pretrained` does, while holding only a few tensors."""

from __future__ import annotations

import itertools
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.inputs.model_files.folder import INDEX, weights_among
from murmura.swarm.results.export.huggingface.composite import WithEncoders
from murmura.swarm.results.export.huggingface.extras import ExtraTensors
from murmura.swarm.results.export.huggingface.precision import converted
from murmura.swarm.results.export.huggingface.seals import STAGING
from murmura.swarm.results.export.huggingface.trained import TrainedModel
from murmura.swarm.runtime.state.files import replacing
from murmura.swarm.runtime.state.tensor_file import write_safetensors
from murmura.swarm.runtime.tensors.wire import spec_of

_SHARD_BYTES: Final = 5 * 10**9


def write_shards(
    path: Path, model: TrainedModel | WithEncoders, dtype: str, extras: ExtraTensors | None = None
) -> None:
    """Replace the weights in a directory. Raises DataError, OSError."""
    staging = path / STAGING
    existed = path.exists()
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(parents=True)
    try:
        _write(staging, model, dtype, extras)
        for name in (INDEX, *weights_among([file.name for file in path.iterdir()])):
            (path / name).unlink(missing_ok=True)
        for file in list(staging.iterdir()):
            file.replace(path / file.name)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
        if not existed and not any(path.iterdir()):
            path.rmdir()


def _write(
    path: Path, model: TrainedModel | WithEncoders, dtype: str, extras: ExtraTensors | None
) -> None:
    from huggingface_hub import split_state_dict_into_shards_factory

    def form(name: str) -> Tensor:
        like = model.forms[name]  # parameters are on the meta device; buffers keep their type
        return like.to(getattr(torch, dtype)) if like.is_meta else like.to("meta")

    def value(name: str) -> Tensor:
        like = model.forms[name]
        return converted(model[name], dtype) if like.is_meta else model[name].to(like.dtype)

    specs = {name: spec_of(tensor) for name, tensor in _published(model, form)}
    values: Iterator[Tensor] = (tensor for _, tensor in _published(model, value))
    if extras is not None:
        others = {key: spec_of(like) for key, like in extras.forms.items() if key not in specs}
        specs |= others
        values = itertools.chain(values, (extras[key] for key in others))
    shards = split_state_dict_into_shards_factory(
        specs,
        # The library would move a tensor that exceeds a shard out of order.
        get_storage_size=lambda spec: min(spec.byte_count, _SHARD_BYTES),
        filename_pattern="model{suffix}.safetensors",
        max_shard_size=_SHARD_BYTES,
    )
    for file_name, names in shards.filename_to_tensors.items():
        with replacing(path / file_name) as file:
            write_safetensors(file, {n: specs[n] for n in names}, values, {"format": "pt"})
    if shards.is_sharded:
        size = sum(spec.byte_count for spec in specs.values())
        index = {"metadata": {"total_size": size}, "weight_map": shards.tensor_to_filename}
        (path / INDEX).write_text(json.dumps(index, indent=2) + "\n", "utf-8")


def _published(
    model: TrainedModel | WithEncoders, get: Callable[[str], Tensor]
) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors in the architecture's published layout, which may split or combine siblings."""
    from transformers.core_model_loading import revert_weight_conversion

    for _, names in itertools.groupby(model.forms, key=lambda name: name.rsplit(".", 2)[0]):
        yield from revert_weight_conversion(model.network, {n: get(n) for n in names}).items()
