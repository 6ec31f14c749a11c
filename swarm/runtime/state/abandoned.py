"""Checkpoints of work that a node abandoned when it adopted another lineage. Torch-free.

abandoned/391-369/outer/0000-000000000391.json   step 391, with 369 steps that the run lacks
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.state.checkpoint import Checkpoint, scan

ABANDONED: Final = "abandoned"
"""Subdirectory of a run directory. Each entry has the layout of the checkpoint directory."""
_NAME: Final = re.compile(r"([0-9]{1,19})-([0-9]{1,19})")
_LARGEST_KEPT: Final = 2


@dataclass(frozen=True, slots=True)
class Abandoned:
    step: int
    steps: int
    """Number of steps that the adopted state lacked."""
    checkpoint: Path | None = None
    """Its directory; None if it could not be written."""

    def folder_in(self, run_folder: Path) -> Path:
        return run_folder / ABANDONED / f"{self.step}-{self.steps}"

    def is_same(self, other: Abandoned) -> bool:
        """Tell whether both describe the same work, whether or not it has been written."""
        return (self.step, self.steps) == (other.step, other.steps)

    def as_in(self, known: Iterable[Abandoned]) -> Abandoned:
        """Return its entry in a node's list, since a write that has failed may succeed later."""
        return next(filter(self.is_same, known), self)

    def notice(self, run: RunSpec) -> str:
        """Return the message for the operator."""
        text = (
            f"this node left {self.steps:,} steps of training behind at step {self.step:,},"
            " to join members that had trained without it; "
        )
        if self.checkpoint is None:
            return text + "no checkpoint of that model was written"
        text += (
            f"`murmura checkpoints export PATH --abandoned --step {self.step}` writes that model"
        )
        if run.security.owner_key and not run.data.is_scripted:
            command = f"murmura amend --rewind {self.step}"
            if self.step >= run.training.steps:
                command = f"murmura amend --rewind {self.step} --steps {self.step + 1}"
            text += f", and `{command}` on this node, with the owner key, returns the run to it"
        return text


def scan_abandoned(run_folder: Path) -> list[Abandoned]:
    """List the abandoned checkpoints in a run directory, most steps first."""
    paths = (run_folder / ABANDONED).glob("*")
    names = ((path, _NAME.fullmatch(path.name)) for path in paths)
    found = [Abandoned(int(name[1]), int(name[2]), path) for path, name in names if name]
    return sorted(found, key=lambda item: (item.steps, item.step), reverse=True)


def abandoned_checkpoints(run_folder: Path, run: RunID) -> list[Checkpoint]:
    folders = (item.folder_in(run_folder) for item in scan_abandoned(run_folder))
    return [checkpoint for folder in folders for checkpoint in scan(folder, run)[0]]


def surplus(run_folder: Path, newest: Abandoned) -> list[Abandoned]:
    """Return what may be deleted. Small losses never push out large ones."""
    return [item for item in scan_abandoned(run_folder)[_LARGEST_KEPT:] if item != newest]
