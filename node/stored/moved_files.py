"""Finds a stored run's base model and data again. The run has their hashes, and paths are hints."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from murmura.node.errors import ConfigError
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.run import model_store
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.last_run import keep_data_place, last_data_of
from murmura.node.stored.run_file.file_places import MODEL, link_file
from murmura.protocols.errors import DataError
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import ModelDirectory
from murmura.swarm.inputs.model_files.folder import check_files
from murmura.swarm.inputs.model_files.moved import new_model_places, new_places


def follow_moves(
    paths: Paths, run_id: RunID | None, named_base: str = "", *, near: Sequence[Path] = ()
) -> None:
    """Record where the files are now, if they can be found.

    Args:
      named_base: a directory that the user has given. Raises ConfigError if it has another model.
      near: directories to search besides the working one.
    """
    if run_id is None or (run := stored_spec(paths.run_dir(run_id), run_id)) is None:
        return
    near = [*near, *_working_directory()]
    if model := run.model.directory:
        _follow_base(paths.run_dir(run_id), model, named_base, near)
    _follow_data(paths, run, near)


def require_base(paths: Paths, run_id: RunID | None) -> None:
    """Like `follow_moves`, and raise ConfigError if the base model's directory is gone."""
    follow_moves(paths, run_id)
    if run_id and _has_lost_base(folder := paths.run_dir(run_id)):
        raise ConfigError(
            f"the run's base model is no longer in {(folder / MODEL).readlink()}",
            "name its new place, or a copy of it, once with `murmura export PATH --model DIR`",
        )


def _has_lost_base(folder: Path) -> bool:
    link = folder / MODEL
    return link.is_symlink() and not (link.exists() or model_store.is_downloaded(folder))


def _follow_base(folder: Path, model: ModelDirectory, named: str, near: Sequence[Path]) -> None:
    link = folder / MODEL
    if named:
        place = Path(named).expanduser().absolute()
        try:
            check_files(place, model.sha256, model.files)
        except DataError as error:
            raise ConfigError(str(error)) from error
        if not model_store.is_downloaded(folder):
            link_file(link, place)
    elif _has_lost_base(folder):
        places = new_model_places(link.readlink(), near)
        if found := next((place for place in places if _is_base(place, model)), None):
            link_file(link, found)


def _is_base(place: Path, model: ModelDirectory) -> bool:
    with suppress(DataError):
        return bool(check_files(place, model.sha256, model.files))
    return False


def _follow_data(paths: Paths, run: RunSpec, near: Sequence[Path]) -> None:
    """A member's own data has no hash, so it is never guessed."""
    old = Path(last_data_of(paths, run.run_id))
    if not (run.data.shared_file and old.is_absolute()) or os.path.exists(old):
        return
    from murmura.node.stored.amendments.stored_run import stored_run  # loads cryptography
    from murmura.swarm.inputs.kinds.opening import text_mismatch  # loads numpy

    run = stored_run(paths, run.run_id) or run
    for place in new_places(old, near):
        if place.name == old.name and not text_mismatch(run.data, str(place)):
            keep_data_place(paths, run.run_id, place)
            return


def _working_directory() -> list[Path]:
    with suppress(OSError):  # it may have been deleted
        return [Path.cwd()]
    return []
