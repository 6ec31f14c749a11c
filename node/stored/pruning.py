"""Chooses the files of a stopped run that exporting, amending and resuming do not need."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from murmura.node.machine.host.paths import Paths
from murmura.node.modes import info_of
from murmura.node.stored.catalogue import Entry
from murmura.node.stored.removal import starting_points
from murmura.node.stored.run.disk import DEVICES_GIVEN_UP, EARLIER, GIVEN_UP, tree_bytes
from murmura.node.stored.run.model_store import DOWNLOAD
from murmura.node.stored.run.siblings import node_folders
from murmura.node.stored.runs import read_stored
from murmura.node.stored.summary import summarize
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.model_files.cache_folder import QUANTIZED
from murmura.swarm.runtime.state.abandoned import ABANDONED
from murmura.swarm.runtime.state.checkpoint import (
    FOLDER,
    Checkpoint,
    CheckpointRefusedError,
    latest_first,
    verify,
)
from murmura.swarm.runtime.state.inventory import StoredRun
from murmura.swarm.runtime.state.whole_models import whole_models

_DOWNLOADS: Final = ("shards", DOWNLOAD)


@dataclass(frozen=True, slots=True)
class Surplus:
    description: str
    paths: tuple[Path, ...]

    @property
    def byte_count(self) -> int:
        return sum(map(tree_bytes, self.paths))


def surplus_of(paths: Paths, entry: Entry) -> list[Surplus]:
    """Verifies the checkpoints that stay. Raises NodeError and OSError."""
    found: dict[str, tuple[Path, ...]] = defaultdict(tuple)
    for folder in node_folders(entry.folder):
        for surplus in _of_node(paths, replace(entry, folder=folder)):
            found[surplus.description] += surplus.paths
    return [Surplus(description, files) for description, files in found.items()]


def needs_older_checkpoints(entry: Entry, state: str) -> bool:
    """Stages resume from a step that all hosts have, and a diverged run has to be rewound."""
    has_stages = bool(entry.spec and info_of(entry.spec.mode).stages(entry.spec))
    return state == "diverged" or (state == "stopped" and has_stages)


def _of_node(paths: Paths, entry: Entry) -> list[Surplus]:
    state = summarize(entry)["state"]
    if state == "incomplete":
        return []
    stored = read_stored(entry.folder, entry.run_id)
    run = stored.spec
    assert run is not None

    def existing(*names: str) -> tuple[Path, ...]:
        return tuple(path for name in names if (path := entry.folder / name).exists())

    found = [
        Surplus("cached shards and partial downloads", existing(*_DOWNLOADS)),
        Surplus("cached quantized weights", existing(QUANTIZED)),
    ]
    if not needs_older_checkpoints(entry, state) and (needed := _needed(stored, run)):
        needed |= {checkpoint for _, checkpoint in starting_points(paths, entry)}
        older = [
            c
            for c in (*stored.checkpoints, *stored.undone)
            if c.folder.parent.name == FOLDER and c not in needed
        ]
        files = tuple(file for c in older for file in (c.manifest_file, c.file))
        found += [
            Surplus("older checkpoints, to which the run could be rewound", files),
            Surplus(
                "checkpoints from before amendments and restarts",
                existing(EARLIER, GIVEN_UP, DEVICES_GIVEN_UP),
            ),
            Surplus("abandoned work, which no member has", existing(ABANDONED)),
        ]
    return [surplus for surplus in found if surplus.paths]


def _needed(stored: StoredRun, run: RunSpec) -> set[Checkpoint]:
    """Return each part's newest checkpoints and the last complete step; nothing if one is damaged."""
    by_part: dict[Path, list[Checkpoint]] = defaultdict(list)
    for checkpoint in latest_first(stored.checkpoints, run.training.steps):
        by_part[checkpoint.folder].append(checkpoint)
    needed = {found[0] for found in by_part.values()}
    # With the copies of other stages, an older step may be the newest complete one.
    parts = info_of(run.mode).checkpoint_parts(run)
    steps = {model.step for model in whole_models(stored.states, parts)[:1]}
    needed |= {c for c in stored.checkpoints if c.manifest.version in steps}
    return needed if not stored.refused and _are_intact(needed) else set()


def _are_intact(checkpoints: Iterable[Checkpoint]) -> bool:
    try:
        for checkpoint in checkpoints:
            verify(checkpoint)
    except CheckpointRefusedError:
        return False
    return True
