"""The disk usage of checkpoints."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.node.stored.run.siblings import DEVICES, node_folders
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec, run_from_canonical_bytes_untrusted
from murmura.swarm.runtime.state.abandoned import ABANDONED
from murmura.swarm.runtime.state.checkpoint import FOLDER, WHOLE

EARLIER: Final = "earlier"
"""Holds the checkpoints from before an amendment."""
GIVEN_UP: Final = f"{FOLDER}-given-up"
DEVICES_GIVEN_UP: Final = f"{DEVICES}-given-up"
KEPT: Final = (FOLDER, WHOLE, EARLIER, ABANDONED, GIVEN_UP, DEVICES_GIVEN_UP)
"""The subdirectories of a run that hold checkpoints."""


def checkpoint_folders(run: Path) -> list[Path]:
    """Return the checkpoint directories that exist in a run's directory, for all devices."""
    folders = node_folders(run)
    return [path for folder in folders for name in KEPT if (path := folder / name).is_dir()]


def checkpoint_bytes(run: Path) -> int:
    """Return the total size of the checkpoints in a run's directory."""
    return sum(map(tree_bytes, checkpoint_folders(run)))


def tree_bytes(path: Path) -> int:
    """Return the size of a file or directory, without following links. Files may vanish meanwhile."""
    with suppress(FileNotFoundError):
        if not path.is_symlink():
            return sum(map(tree_bytes, path.iterdir())) if path.is_dir() else path.stat().st_size
    return 0


def stored_spec(folder: Path, run_id: RunID) -> RunSpec | None:
    """Return the original run in a run's directory; None if it is missing or damaged."""
    try:
        return run_from_canonical_bytes_untrusted((folder / "run.msgpack").read_bytes(), run_id)
    except (OSError, RemoteProtocolError):
        return None
