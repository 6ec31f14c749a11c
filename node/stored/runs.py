"""Reads the inventory of every run in a state directory. Does not import torch."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.node.machine.host.paths import KEPT_RUN, Paths
from murmura.node.stored.checkpoints.judged import judged
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.last_run import addressed_run
from murmura.node.stored.run.siblings import node_folders
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.state.inventory import StoredRun, read_inventory
from murmura.swarm.runtime.state.start import AMENDMENTS

if TYPE_CHECKING:
    from murmura.node.stored.amendments.store import Store


def stored_runs(state_dir: Path, also: Sequence[Path] = ()) -> Iterator[StoredRun]:
    """Yield the runs in a state directory, and then those in others, once for each device's node."""
    runs = (run for path in (state_dir, *also) for run in sorted(path.absolute().glob("runs/*")))
    found = []
    for folder in {each.resolve(): each for run in runs for each in node_folders(run)}.values():
        try:
            run_id = RunID.from_text(folder.name)
        except ValueError:
            continue
        found.append(read_inventory(folder, run_id, _spec(folder, run_id)))
    for stored in found:
        yield judged(stored, found)


def read_stored(folder: Path, run_id: RunID) -> StoredRun:
    """Raises NodeError if the run's amendments are damaged."""
    return judged(read_inventory(folder, run_id, _spec(folder, run_id)))


def last_spec(paths: Paths) -> RunSpec | None:
    """Return the named run or the node's last one, without its amendments."""
    run_id = addressed_run(paths)
    return None if run_id is None else stored_spec(paths.run_dir(run_id), run_id)


def _spec(folder: Path, run_id: RunID) -> RunSpec | None:
    store = amendments_of(folder, run_id)
    return _original(folder, run_id) if store is None else store.active().run


def _original(folder: Path, run_id: RunID) -> RunSpec | None:
    run = stored_spec(folder, run_id)
    return run and with_model_folder(run, "", folder)


def amendments_of(folder: Path, run_id: RunID) -> Store | None:
    if not (folder / AMENDMENTS).exists() or (original := _original(folder, run_id)) is None:
        return None
    from murmura.node.stored.amendments.store import Store  # loads cryptography

    return Store(folder, original)


def state_dir_of(file: Path) -> Path | None:
    """Return the state directory of a file among a run's checkpoints, or None for any other path."""
    runs = next((folder for folder in file.resolve().parents if folder.name == "runs"), None)
    if runs is None or not file.is_file():
        return None
    folder = runs / file.resolve().relative_to(runs).parts[0]
    return runs.parent if (folder / KEPT_RUN).exists() else None
