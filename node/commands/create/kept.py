"""The run file that `murmura train` and `murmura run TEXT` create and keep.

A node that reads no data also imports this module, so the readers are loaded only when needed.
"""

from __future__ import annotations

import hashlib
import os
from dataclasses import replace
from pathlib import Path

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.hub import say_on_stderr
from murmura.node.commands.create.kept_report import keep_report
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.hints import IS_TRAIN
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.stored.amendments.keys import default_key
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.learning.notes import Note, Say
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.hub.client import Meter
from murmura.swarm.inputs.model_files.folder import ADAPTER_WEIGHTS, check_files, has_hash


def kept_path(place: str, folder: Path, *, model: str = "", choices: Choices | None = None) -> Path:
    """Each combination of a text and choices has its own file."""
    stated = (choices or Choices(model=model, no_owner=False)).stated
    words = [str(Path(place).expanduser().absolute())]
    if model := str(stated.pop("model", "")):
        path = Path(model).expanduser()
        words.append(str(path.absolute()) if path.exists() else model)
    words += (f"{key}={value}" for key, value in sorted(stated.items()))
    digest = hashlib.sha256(os.fsencode("\0".join(words)))
    return folder / f"{digest.hexdigest()[:16]}.toml"


def kept_run_file(
    place: str,
    folder: Path,
    *,
    model: str = "",
    meter: Meter | None = None,
    choices: Choices | None = None,
    say: Say = say_on_stderr,
) -> Path:
    """Return the text's run file, created once so that the same command resumes. Raises NodeError.

    Args:
      folder: the node's private directory for generated run files.
      model: the directory of the model to train, if there are no `choices`.
    """
    choices = choices or Choices(model=model, no_owner=False)
    kept = kept_path(place, folder, choices=choices)
    if kept.exists() and _is_current(kept, choices.model):
        return kept
    from murmura.node.commands.create.run_file import create_run_file

    if not (choices.owner or choices.no_owner):
        choices = replace(choices, owner=default_key(folder.parent).peer_id)
    notes: list[Note] = []

    def record(note: Note) -> None:
        notes.append(note)
        say(note)

    text = create_run_file(place, replace(choices, state_dir=str(folder.parent)), record, meter)
    if kept.exists() and not IS_TRAIN.get():  # which describes the change itself
        what = "text or model has" if choices.model else "the text has"
        say_on_stderr(f"{what} changed since the last start; starting a new run")
    make_private_dir(folder)
    keep_report(kept, notes)
    write_atomically(kept, text.encode())
    return kept


def _is_current(run_file: Path, named_model: str) -> bool:
    """Check a run file's hashes with the readers of its own data kind. Raises NodeError."""
    from murmura.swarm.inputs.kinds.opening import text_mismatch

    run = read_run_file(run_file, known=lambda _: True)
    if text_mismatch(run.data):
        return False
    adapters = Path(named_model, ADAPTER_WEIGHTS).expanduser()
    if (
        run.model.adapters
        and adapters.exists()
        and not has_hash(adapters, run.model.adapters.sha256)
    ):
        return False
    try:
        if (model := run.model.directory) and model.folder:
            check_files(Path(model.folder), model.sha256, model.files)
    except DataError:
        return False
    return True
