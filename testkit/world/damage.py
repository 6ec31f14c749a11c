"""Damage to the files that a node can build or download again."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from testkit.world.node import Node

log = logging.getLogger(__name__)

_REPLACEABLE: Final = (
    "models/*/*",
    "runs/*/initial-adapters",
    "runs/*/model.files",
    "runs/*/text",
    "runs/*/tokens-*",
    "runs/*/shards/*",
    "runs/*/validation.safetensors",
)
_BLOCK_BYTES: Final = 4096


def replaceable_files(node: Node) -> list[Path]:
    """Links are omitted, because they lead to the operator's originals."""
    paths = (path for pattern in _REPLACEABLE for path in node.state_dir.glob(pattern))
    return sorted(path for path in paths if path.is_file() and not path.is_symlink())


def damage(path: Path) -> None:
    """Zero a block from the middle of a file, which keeps its size."""
    log.info("damaged: %s", path)
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(size // 2)
        file.write(bytes(min(_BLOCK_BYTES, size // 4)))
