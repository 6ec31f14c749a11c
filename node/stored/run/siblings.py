"""The members of a run that share this machine, with the one that has started the others first."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from murmura.node.machine.host.files import write_atomically
from murmura.protocols.ids import PeerID

DEVICES: Final = "devices"
"""In the first node's directory of a run: the state directories of the others."""
_FILE: Final = "siblings"


def node_folders(folder: Path) -> list[Path]:
    """Return the first node's directory of a run, which is given, and those of the further nodes."""
    return [folder, *sorted(folder.glob(f"{DEVICES}/*/runs/{folder.name}"))]


def read_siblings(folder: Path) -> tuple[PeerID, ...]:
    """Read them from a run's directory. A node that has its machine to itself has none."""
    try:
        return tuple(map(PeerID.from_text, (folder / _FILE).read_text("ascii").split()))
    except (OSError, ValueError):
        return ()


def write_siblings(folder: Path, peers: Sequence[PeerID]) -> None:
    """Raises NodeError."""
    if read_siblings(folder) != tuple(peers):  # a full disk must not prevent a restart
        write_atomically(folder / _FILE, "".join(f"{peer}\n" for peer in peers).encode())
