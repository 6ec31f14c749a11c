"""Converts a GGUF file, the format of llama.cpp, to a trainable model directory."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.model_files.extra import quietly
from murmura.swarm.inputs.model_files.folder import folder_of
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.runtime.state.files import PARTIAL_SUFFIX


@offline()
def unpack_gguf(file: Path) -> Path:
    """Return the model directory next to a file, creating it if needed (about a minute). Raises DataError.

    Weights become bfloat16, whose rounding error is far below that of 4-bit or 8-bit quantization.
    """
    folder = folder_of(file)
    if folder.is_dir():
        return folder
    import gguf  # noqa: F401 - transformers reads the file with it, and says less when it is missing

    partial = folder.with_name(folder.name + PARTIAL_SUFFIX)
    shutil.rmtree(partial, ignore_errors=True)  # left over from an interrupted attempt
    try:
        _unpack(file, partial)
        partial.rename(folder)
    except OSError as error:
        raise DataError(f"cannot unpack {file}: {error}") from error
    except Exception as error:  # GGUF variants and versions fail in many ways
        raise DataError(
            f"{file} cannot be unpacked: {type(error).__name__}: {str(error)[:200]}"
        ) from error
    return folder


def _unpack(file: Path, folder: Path) -> None:
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    place: dict[str, Any] = {"gguf_file": file.name, "local_files_only": True}
    with quietly():
        network: Any = AutoModelForCausalLM.from_pretrained(
            file.parent, dtype=torch.bfloat16, trust_remote_code=False, **place
        )
        network.hf_quantizer = None  # it is no longer quantized
        del network.config.quantization_config
        network.save_pretrained(folder)
        AutoTokenizer.from_pretrained(file.parent, **place).save_pretrained(folder)
