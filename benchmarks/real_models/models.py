"""The benchmark's model, optionally truncated to its first layers."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Final

from safetensors.torch import load_file, save_file

from murmura.node.commands.create.hub import model_on_disk
from murmura.swarm.inputs.huggingface.gguf import unpack_gguf
from murmura.swarm.inputs.model_files.folder import (
    CONFIG,
    GGUF_SUFFIX,
    read_json,
    small_files_among,
    weights_among,
)

_LAYER: Final = re.compile(r"\.layers\.(\d+)\.")


def model_folder(given: str) -> Path:
    """Return the folder of a model that is named as `murmura new --model` takes it."""
    place = Path(model_on_disk(given)).absolute()
    return unpack_gguf(place) if place.suffix == GGUF_SUFFIX else place


def with_layers(source: Path, layers: int, folder: Path) -> Path:
    """Write a model folder with the first layers of another one; 0 takes all, and that one as it is."""
    config = read_json(source / CONFIG)
    if not 0 < layers < config.get("num_hidden_layers", 0):
        return source
    folder.mkdir()
    names = [path.name for path in source.iterdir()]
    for name in small_files_among(names):
        shutil.copyfile(source / name, folder / name)
    (folder / CONFIG).write_text(json.dumps(config | {"num_hidden_layers": layers}))
    kept = {
        name: tensor
        for file in weights_among(names)
        for name, tensor in load_file(source / file).items()
        if (found := _LAYER.search(name)) is None or int(found[1]) < layers
    }
    save_file(kept, folder / "model.safetensors", {"format": "pt"})
    return folder
