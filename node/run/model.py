"""Loads a model written by `murmura export`, for generation or use in a program. Loads torch."""

from __future__ import annotations

import importlib
import os
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.node.errors import ConfigError
from murmura.node.modes import MODES
from murmura.swarm.data.errors import DataError
from murmura.swarm.export.single_file import ExportError, load_model, read_export
from murmura.swarm.inference.text_model import TextModel
from murmura.swarm.kinds.models.base import UnknownModelError
from murmura.swarm.model_files.folder import is_gguf

if TYPE_CHECKING:
    from murmura.swarm.huggingface.text_model import TokenTextModel


def open_model(path: str | os.PathLike[str]) -> TextModel | TokenTextModel:
    """Load an exported text model from a file or directory. Raises ConfigError."""
    file = Path(path).expanduser()
    if file.is_dir():
        return _open_folder(file)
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
        module.eval(),
        context,
        run=str(about.get("run", "")),
        step=step if isinstance(step, int) else 0,
    )


def _open_folder(folder: Path) -> TokenTextModel:
    from murmura.swarm.huggingface.text_model import open_folder

    try:
        return open_folder(folder)
    except DataError as error:
        raise ConfigError(
            str(error), "pass the output of `murmura export` or `save_pretrained`"
        ) from error
