"""Removes a stored run. Links are never followed, so the user's own files are safe.

Functions raise NodeError and OSError.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from murmura.node.errors import BusyError, NodeError
from murmura.node.machine.control.client import running_status
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.catalogue import Entry, catalogue, generated_files
from murmura.node.stored.lifetime import remember_work
from murmura.node.stored.run import model_store
from murmura.node.stored.run.disk import checkpoint_bytes
from murmura.node.stored.run.in_use import reserving
from murmura.node.stored.run.last_run import forget_run, last_data_of
from murmura.node.stored.run_file.file_places import MODEL
from murmura.node.stored.team.store import Teams
from murmura.protocols.shown import size_text
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.start import FETCHED, checkpoints_for


@contextmanager
def reserved(paths: Paths, entry: Entry) -> Iterator[None]:
    """Keep nodes out of a run. Raises BusyError if one is in it."""
    busy = BusyError(f"a node is running {entry.title}", "`murmura stop` stops it")
    with reserving(entry.folder, busy):
        status = running_status(paths)  # an earlier release takes no lock
        if status is not None and status["run"]["run_id"] == str(entry.run_id):
            raise busy
        yield


def losses(paths: Paths, entry: Entry) -> Iterator[str]:
    """Yield what the removal of a run would lose."""
    if size := checkpoint_bytes(entry.folder):
        yield f"its trained model and all checkpoints ({size_text(size)})"
    if size := model_store.unshared_bytes(entry.folder):
        yield f"its downloaded base model ({size_text(size)}), which exported adapters may need"
    if (entry.folder / "key").exists():
        yield "its key, so that joining again takes an invite"
    if Teams(paths).depends_on(entry.run_id):
        yield "this node's place in the run's team, and its queue"
    yield "its history and amendments, and any data or experts that it has downloaded"


def check_unshared(paths: Paths, entry: Entry) -> None:
    """Refuse a run in whose directory the user has told another run to read."""
    for other in catalogue(paths):
        places = filter(None, (str(other.folder / MODEL), last_data_of(paths, other.run_id)))
        if other != entry and any(_leads_into(Path(place), entry.folder) for place in places):
            raise NodeError(
                f"{other.title} reads its model or data in {entry.folder}", "remove that run first"
            )


def remove(paths: Paths, entry: Entry) -> None:
    """The run's directory goes last, so that an interrupted removal can be repeated."""
    for heir, checkpoint in starting_points(paths, entry):
        target = heir.folder / FETCHED / checkpoint.folder.name
        target.mkdir(mode=0o700, parents=True, exist_ok=True)
        for file in filter(Path.exists, (checkpoint.file, checkpoint.manifest_file)):
            shutil.copy(file, target)
    model_store.release(entry.folder)
    for file in generated_files(paths, entry.run_id):
        file.unlink()
    Teams(paths).forget(entry.run_id)
    forget_run(paths, entry.run_id)
    remember_work(paths, entry)
    delete_path(entry.folder)


def starting_points(paths: Paths, entry: Entry) -> Iterator[tuple[Entry, Checkpoint]]:
    """Yield the checkpoints of this run from which other runs start."""
    for other in catalogue(paths):
        if other != entry and other.spec and other.spec.start:
            for checkpoint in checkpoints_for(other.spec.start, other.folder):
                if checkpoint.folder.is_relative_to(entry.folder):
                    yield other, checkpoint


def delete_path(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _leads_into(place: Path, folder: Path) -> bool:
    """The place may be a link to the link to a downloaded model."""
    named = place.parent / place.readlink() if place.is_symlink() else place
    return any(path.resolve().is_relative_to(folder.resolve()) for path in (named, named.parent))
