"""A run's inventory without the states that its mode has undone. Does not import torch."""

from __future__ import annotations

from pathlib import Path

from murmura.node.modes import info_of
from murmura.protocols.run import RunSpec
from murmura.swarm.state.inventory import StoredRun, inventory_of


def judged_inventory(folder: Path, run: RunSpec) -> StoredRun:
    """Blocks."""
    return info_of(run.mode).set_aside_faulty(inventory_of(folder, run), [folder])
