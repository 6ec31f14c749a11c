"""The run file that `murmura run TEXT` creates and keeps.

A node that reads no data also imports this module, so the readers are loaded only when needed.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.hub import say_on_stderr
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.stored.amendments.keys import default_key
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.data.errors import DataError
from murmura.swarm.hub.client import Meter
from murmura.swarm.model_files.folder import check_files


def kept_path(place: str, folder: Path, *, model: str = "") -> Path:
    pattern = str(Path(place).expanduser().absolute())
    named = pattern if not model else f"{pattern}\0{Path(model).expanduser().absolute()}"
    return folder / f"{hashlib.sha256(os.fsencode(named)).hexdigest()[:16]}.toml"


def kept_run_file(place: str, folder: Path, *, model: str = "", meter: Meter | None = None) -> Path:
    """Return the text's run file, created once so that the same command resumes. Raises NodeError.

    Args:
      folder: the node's private directory for generated run files.
      model: the directory of the model to train, if any.
    """
    kept = kept_path(place, folder, model=model)
    if kept.exists() and _is_current(kept):
        return kept
    from murmura.node.commands.create.run_file import create_run_file

    choices = Choices(
        model=model,
        owner=default_key(folder.parent).peer_id,
        no_owner=False,
        state_dir=str(folder.parent),
    )
    text = create_run_file(place, choices, say_on_stderr, meter)
    if kept.exists():
        what = "text or model has" if model else "the text has"
        say_on_stderr(f"{what} changed since the last start; starting a new run")
    make_private_dir(folder)
    write_atomically(kept, text.encode())
    return kept


def _is_current(run_file: Path) -> bool:
    """Check a run file's hashes with the readers of its own data kind. Raises NodeError."""
    from murmura.swarm.kinds.opening import text_mismatch

    run = read_run_file(run_file, known=lambda _: True)
    if text_mismatch(run.data):
        return False
    try:
        if model := run.model.directory:
            check_files(Path(model.folder), model.sha256, model.files)
    except DataError:
        return False
    return True
