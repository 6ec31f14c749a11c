"""The local paths of the files that a run identifies by hash: the model and the text."""

from __future__ import annotations

import dataclasses
import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.node.stored.run_file.reading import refused_pattern
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.model_files.folder import CONFIG, folder_of
from murmura.swarm.mode_info import NodeOptions

log = logging.getLogger(__name__)

CREATED: Final = "created"
"""In the state directory: files that run files refer to. A kept export is in `HASH/NAME`."""
MODEL: Final = "model"
"""In a run's directory: a link to the user's model, or to a download in `node.stored.run.model_store`."""
ADAPTERS: Final = "initial-adapters"
"""In a run's directory: the adapters that it continues, downloaded or as a link."""
TEXT: Final = "text"
"""In a run's directory: the text downloaded from members."""
OWN_TEXT: Final = "own-text"
"""In a run's directory: this machine's own text, in the form that members download."""


def with_model_folder(run: RunSpec, chosen: str, folder: Path) -> RunSpec:
    """Return the run with its model path from the settings, else the run file, else the last start.

    Args:
      chosen: the setting `model`.
      folder: the run's directory, private to this node.
    """
    here = folder / MODEL
    is_located = bool(run.model.folder) or os.path.isdir(here)
    if run.model.lineage and is_located and _is_parent(chosen, Path(run.model.folder or here)):
        chosen = ""
    place = str(folder_of(Path(chosen or run.model.folder or here).expanduser()))
    is_download = run.model.published is not None and not chosen and not here.is_symlink()
    if not os.path.exists(place) and (is_download or os.path.isdir(here)):  # a link follows renames
        place = str(here)
    adapters = os.path.expanduser(run.model.adapters_file)
    adapters = adapters if os.path.isfile(adapters) else str(folder / ADAPTERS)
    return dataclasses.replace(run, model=run.model.located_at(place).with_adapters_at(adapters))


def _is_parent(chosen: str, located: Path) -> bool:
    """Tell whether the setting names a run, adapters, or an export of which the run keeps a copy."""
    path = Path(chosen).expanduser()
    if not os.path.isfile(path / CONFIG):
        return True
    kept = located.resolve()
    return os.path.isdir(kept) and kept.parts[-3::2] == (CREATED, path.resolve().name)


def text_from_members(run: RunSpec, node_options: NodeOptions, folder: Path) -> Path | None:
    """Return the path for text downloaded from members; None if this node has its own or needs none."""
    if run.data.shared_file is None or refused_pattern(run, node_options) is None:
        return None
    return folder / TEXT


def who_gets(*, private: bool) -> str:
    """Say who can download the text that a node serves."""
    if private:
        return "anyone with the invite can download the run's text"
    return "the run is public, so anyone who finds it can download its text"


def remember_model_folder(run: RunSpec, folder: Path) -> None:
    """Link to the model's files, so that the next start finds them without a flag."""
    for name, place in ((MODEL, run.model.folder), (ADAPTERS, run.model.adapters_file)):
        if place:
            link_file(folder / name, Path(place).absolute())


def link_file(here: Path, place: Path) -> None:
    if place == here or (here.exists() and not here.is_symlink()):
        return
    try:
        with suppress(FileNotFoundError):
            here.unlink()
        here.symlink_to(place)
    except OSError as error:  # training continues without it
        log.warning("cannot save the model's path for the next start: %s", error.strerror)
