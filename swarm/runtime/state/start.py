"""Finds the local files of the checkpoint that a run starts from. Does not import torch.

They are in the source run's directory or, if fetched, in the new run's. A file list defines which
files belong together, and the run file has its hash (`protocols.run.start`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final, TypeAlias

from murmura.protocols.ids import RunID
from murmura.protocols.run.start import StartSpec, start_digest
from murmura.swarm.runtime.state.checkpoint import FOLDER, WHOLE, Checkpoint, scan
from murmura.swarm.runtime.state.whole_models import whole_models

FETCHED: Final = "start"
"""Run subdirectory for files of the starting checkpoint that were fetched from other nodes."""
AMENDMENTS: Final = "amendments"
"""Run subdirectory for amendments and the files that they refer to."""
PARAMETERS_SUFFIX: Final = ".parameters"
"""A safetensors file with the trained parameters, under their names in the run."""
Files: TypeAlias = dict[str, str]
"""Part -> SHA-256 of its file, in hex."""


class StartMissingError(Exception):
    """The checkpoint is missing, incomplete or a different one. The message tells the user which."""


def parameters_file(folder: Path, sha256: str) -> Path:
    """Return where a run keeps the parameters from which an amendment continues."""
    return folder / AMENDMENTS / (sha256 + PARAMETERS_SUFFIX)


def checkpoints_for(start: StartSpec, folder: Path) -> list[Checkpoint]:
    """Return the local checkpoints of the specified step, without verifying their files.

    Args:
      folder: The new run's directory. Run directories are siblings.
    """
    run = RunID.from_text(start.run)
    found = [
        checkpoint
        for place in (
            folder.parent / start.run / FOLDER,
            folder.parent / start.run / WHOLE,
            folder / FETCHED,
        )
        for checkpoint in scan(place, run)[0]
    ]
    return [c for c in found if c.manifest.version == start.step]


def files_of(checkpoints: Iterable[Checkpoint]) -> Files:
    """Build the file list. If a part has two files, the first wins."""
    files: Files = {}
    for checkpoint in checkpoints:
        files.setdefault(checkpoint.manifest.part, checkpoint.manifest.sha256)
    return files


def whole_starts(
    run: RunID, checkpoints: Iterable[Checkpoint], parts: Collection[str]
) -> list[StartSpec]:
    """Return the starts for which these checkpoints of one run are complete, newest first.

    Args:
      parts: All parts of a full checkpoint of the run.
    """
    return [
        StartSpec(run=str(run), step=model.step, sha256=start_digest(files_of(model.files)))
        for model in whole_models(checkpoints, parts)
        if model.step > 0
    ]


def whole_here(start: StartSpec, checkpoints: Iterable[Checkpoint]) -> list[Checkpoint]:
    """Return the files whose list has the hash in the run file. Raises StartMissingError."""
    here = list(checkpoints)
    for epoch in sorted({c.manifest.epoch for c in here}, reverse=True):
        group = {c.manifest.part: c for c in reversed(here) if c.manifest.epoch == epoch}
        if start_digest(files_of(group.values())) == start.sha256:
            return [group[part] for part in sorted(group)]
    if not here:
        raise StartMissingError(
            f"no checkpoint of run {start.run[:8]} at step {start.step} is here"
        )
    parts = ", ".join(sorted({c.manifest.part for c in here}))
    raise StartMissingError(
        f"the local checkpoint of run {start.run[:8]} at step {start.step} ({parts}) is incomplete or does not match"
        f" start.sha256: its hash is {start_digest(files_of(here))[:16]}…"
    )


def listed(files: Mapping[str, str], checkpoints: Iterable[Checkpoint]) -> dict[str, Checkpoint]:
    """Select the local checkpoints that are in a verified file list."""
    return {
        c.manifest.part: c for c in checkpoints if files.get(c.manifest.part) == c.manifest.sha256
    }
