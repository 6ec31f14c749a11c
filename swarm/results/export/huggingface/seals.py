"""Tells the files that an export has written from those that a user has edited or added.

Does not import torch.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Final

from murmura.swarm.inputs.model_files.folder import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    SMALL_FILES,
    read_about,
)

SEALS: Final = "files"
"""The key of `seals_of` in an export's description."""
STAGING: Final = ".murmura-export"
"""Holds the new shards until all are written, so a failed export keeps the previous one."""
MODELFILE_SUFFIX: Final = ".Modelfile"
_REPLACED: Final = (*SMALL_FILES, ADAPTER_CONFIG, ADAPTER_WEIGHTS, "model*.safetensors")
_BLOCK_BYTES: Final = 1 << 20
_BLOCKS_MAX: Final = 64
"""Larger files are weights, which are sampled: hashing all of them would double an export's time."""


def seals_of(folder: Path) -> dict[str, str]:
    """Return a checksum for each file that an export would replace or remove. Raises OSError."""
    files = sorted({file for pattern in _REPLACED for file in folder.glob(pattern)})
    return {str(file.relative_to(folder)): _checksum(file) for file in files if file.is_file()}


def edited_files(folder: Path) -> list[Path]:
    """Return those that differ from an export's seals, if it has any. Raises DataError, OSError."""
    if not isinstance(sealed := read_about(folder).get(SEALS), dict):
        return []
    return [folder / name for name, seal in seals_of(folder).items() if sealed.get(name) != seal]


def sealed(text: bytes) -> bytes:
    """Append a comment with the text's checksum."""
    return text + b"# checksum %s\n" % hashlib.sha256(text).hexdigest()[:16].encode()


def is_sealed(text: bytes) -> bool:
    return text == sealed(text.rpartition(b"# checksum ")[0])


def _checksum(file: Path) -> str:
    size = file.stat().st_size
    digest = hashlib.sha256(str(size).encode())
    with file.open("rb") as opened:
        for offset in range(0, size, max(_BLOCK_BYTES, size // _BLOCKS_MAX)):
            digest.update(os.pread(opened.fileno(), _BLOCK_BYTES, offset))
    return digest.hexdigest()[:16]
