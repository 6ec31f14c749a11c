"""The vote file: this node's incarnation and its votes on how to resume, persisted so that a crash cannot retract them."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.protocols.ids import RunID
from murmura.protocols.pipeline.recovery.restart_events import Vote
from murmura.protocols.schema import Natural, SchemaError, decode, encode
from murmura.swarm.runtime.state.files import sync_path
from murmura.swarm.runtime.state.sealed import FileRefusedError, read_sealed, write_sealed

log = logging.getLogger(__name__)

VOTE: Final = "vote.msgpack"
"""The file's name in the run's directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Kept:
    """The contents of the file."""

    incarnation: Natural | None = None
    """This node's incarnation while it waits. None once it has resumed or joined, so that a restart gets a new one."""
    vote: Vote | None = None


def read_vote(path: Path, run: RunID) -> Kept:
    """Return the file's contents, or empty ones if there is no file. Raises FileRefusedError, which does not mean "no vote"."""
    body = read_sealed(path, run)
    if body is None:
        return Kept()
    try:
        return decode(Kept, body)
    except SchemaError as error:
        raise FileRefusedError(f"it is damaged: {error}") from error


def write_vote(path: Path, run: RunID, kept: Kept) -> bool:
    """Persist the contents and return True, or log the error and return False. Call it in a thread."""
    try:
        write_sealed(path, run, encode(kept))
    except OSError as error:
        log.error("cannot write the vote file: %s", error.strerror)
        return False
    return True


def discard_vote(folder: Path) -> None:
    """Delete the vote of an abandoned history, on a best-effort basis."""
    with suppress(OSError):
        (folder / VOTE).unlink()


def sync_file(path: Path) -> None:
    """Flush a file to disk, on a best-effort basis. Call it in a thread."""
    with suppress(OSError):
        sync_path(path)
