"""Identifies the model in an export."""

from __future__ import annotations

import hashlib
from pathlib import Path

from safetensors.torch import load_file


def model_hash(export: Path) -> str:
    """Hash the tensors of an exported file or directory."""
    digest = hashlib.sha256()
    for file in sorted(export.rglob("*.safetensors")) if export.is_dir() else [export]:
        for name, tensor in sorted(load_file(file).items()):
            digest.update(name.encode() + tensor.float().numpy().tobytes())
    return digest.hexdigest()[:12]
