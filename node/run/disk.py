"""What checkpoints take of this machine's disk."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.swarm.state.abandoned import ABANDONED
from murmura.swarm.state.checkpoint import FOLDER, WHOLE

EARLIER: Final = "earlier"
"""Has the checkpoints from before an amendment."""
KEPT: Final = (FOLDER, WHOLE, EARLIER, ABANDONED, f"{FOLDER}-given-up")
"""Folders of a run that hold checkpoints."""


def checkpoint_folders(run: Path) -> list[Path]:
    """Return what a run's folder has of them."""
    return [path for name in KEPT if (path := run / name).is_dir()]


def checkpoint_bytes(run: Path) -> int:
    """Return what the checkpoints in a run's folder take."""
    return sum(map(tree_bytes, checkpoint_folders(run)))


def tree_bytes(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
