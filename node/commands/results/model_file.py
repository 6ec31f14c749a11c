"""Loads a model written by `murmura export`, for generation or use in a program. Loads torch."""

from __future__ import annotations

import importlib
import os
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.node.errors import ConfigError
from murmura.node.machine.host.container import memory_limit_bytes
from murmura.node.modes import MODES
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.loading import Target
from murmura.swarm.inputs.inference.text_model import TextModel
from murmura.swarm.inputs.kinds.models.base import UnknownModelError
from murmura.swarm.inputs.model_files.folder import is_gguf
from murmura.swarm.results.export.single_file import ExportError, load_model, read_export
from murmura.swarm.runtime.hosting.device import find_device
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.system.readings import total_memory_bytes

if TYPE_CHECKING:
    from murmura.swarm.inputs.huggingface.text_model import TokenTextModel


def open_model(
    path: str | os.PathLike[str], device: str | None = None
) -> TextModel | TokenTextModel:
    """Load an exported text model from a file or directory. Raises ConfigError.

    Args:
      device: a `--device` setting, with which a large model keeps its stored precision. None gives
        an ordinary float32 model on the CPU.
    """
    file = Path(path).expanduser()
    if file.is_dir():
        return _open_folder(file, device)
    hint = "`murmura export PATH` writes a model"
    if not file.is_file():
        if len(file.parts) == 2 and not file.parent.exists():
            hint += ", and `hf download NAME` prints the directory of a Hub model"
        raise ConfigError(
            f"there is no file or directory {file}", f"{hint}; `murmura chat` needs no export"
        )
    try:
        about, tensors = read_export(file)
        if "model" not in about:
            raise ConfigError(f"{file} does not record its architecture", "export it again")
        if isinstance(about["model"], dict) and about["model"].get("kind") in ("mlp", "convnet"):
            raise ConfigError(f"{file} is an image classifier and cannot generate text")
        own = next(
            (i.build_exported for i in MODES.values() if i.build_exported and i.name in about), ""
        )
        if own:
            place, _, name = own.partition(":")
            module = getattr(importlib.import_module(place), name)(about, tensors)
            context = about["model"]["context"]
        else:
            spec, module = load_model(file)
            context = spec.context
    except (ExportError, UnknownModelError) as error:
        if is_gguf(file):
            hint = "GGUF files are for llama.cpp and ollama; for Murmura, use `murmura export DIR`"
        raise ConfigError(str(error), hint) from error
    step = about.get("step")
    return TextModel(
        module.eval().to(find_device(device or "cpu")),
        context,
        run=str(about.get("run", "")),
        step=step if isinstance(step, int) else 0,
    )


def target_of(device: str) -> Target:
    return Target(device, min(filter(None, (total_memory_bytes(), memory_limit_bytes()))))


def _open_folder(folder: Path, device: str | None) -> TokenTextModel:
    from murmura.swarm.inputs.huggingface.text_model import open_folder

    try:
        return open_folder(folder, target=target_of(device) if device else None)
    except DeviceError as error:
        raise ConfigError(str(error)) from error
    except DataError as error:
        raise ConfigError(
            str(error), "pass the output of `murmura export` or `save_pretrained`"
        ) from error
