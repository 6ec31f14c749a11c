"""The disk usage of checkpoints."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec, run_from_canonical_bytes_untrusted
from murmura.swarm.state.abandoned import ABANDONED
from murmura.swarm.state.checkpoint import FOLDER, WHOLE

EARLIER: Final = "earlier"
"""Holds the checkpoints from before an amendment."""
KEPT: Final = (FOLDER, WHOLE, EARLIER, ABANDONED, f"{FOLDER}-given-up")
"""The subdirectories of a run that hold checkpoints."""


def checkpoint_folders(run: Path) -> list[Path]:
    """Return the checkpoint directories that exist in a run's directory."""
    return [path for name in KEPT if (path := run / name).is_dir()]


def checkpoint_bytes(run: Path) -> int:
    """Return the total size of the checkpoints in a run's directory."""
    return sum(map(tree_bytes, checkpoint_folders(run)))


def tree_bytes(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def stored_spec(folder: Path, run_id: RunID) -> RunSpec | None:
    """Return the original run in a run's directory; None if it is missing or damaged."""
    try:
        return run_from_canonical_bytes_untrusted((folder / "run.msgpack").read_bytes(), run_id)
    except (OSError, RemoteProtocolError):
        return None
