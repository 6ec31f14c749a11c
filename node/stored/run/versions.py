"""The versions of a job: the runs that `murmura train` has made from one dataset, under one name."""

from __future__ import annotations

import hashlib
import logging
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

from murmura.node.machine.host.paths import Paths, make_private_dir
from murmura.protocols.ids import RunID
from murmura.protocols.owner.team.announcement import Permit
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import Range, encode
from murmura.swarm.runtime.state.sealed import read_record, write_sealed

log = logging.getLogger(__name__)

_FILE: Final = "version.msgpack"


@dataclass(frozen=True, slots=True, kw_only=True)
class Version:
    run: RunID
    job: str
    """See `job_of`."""
    number: Annotated[int, Range(1)]
    created_unix_s: float
    turn: int
    """The job's highest belongs to the version that `train` has asked for last."""
    data: str
    options: dict[str, str] | None
    """By flag, each with its value. None for a run that an earlier release has begun."""
    permit: Permit | None = None
    """Lets this node announce the run to the members of the earlier versions."""

    @property
    def options_text(self) -> str:
        return " ".join(f"{flag} {value}".strip() for flag, value in (self.options or {}).items())


def job_of(place: str, run: RunSpec) -> str:
    """Tuning a result further is another job, so that it never replaces its own base model."""
    ancestors = (ancestor.name for ancestor in run.model.lineage)
    words = (str(Path(place).expanduser().absolute()), run.name, *ancestors)
    return hashlib.sha256(os.fsencode("\0".join(words))).hexdigest()[:16]


def read_version(folder: Path, run: RunID) -> Version | None:
    """Return None for a run of another command, or if the record is damaged."""
    return read_record(Version, folder / _FILE, run)


def keep_version(paths: Paths, version: Version) -> None:
    """A full disk must not keep a run from resuming. Raises NodeError without a directory."""
    folder = paths.run_dir(version.run)
    make_private_dir(folder)
    try:
        write_sealed(folder / _FILE, version.run, encode(version))
    except OSError as error:
        log.warning("the run's version is not stored: %s", error.strerror)


def stored_versions(paths: Paths) -> list[Version]:
    """Return those of all jobs. Each job's newest is its last."""
    found = []
    for file in sorted(paths.state_dir.glob(f"runs/*/{_FILE}")):
        with suppress(ValueError):
            found.append(read_version(file.parent, RunID.from_text(file.parent.name)))
    return sorted(filter(None, found), key=lambda version: version.turn)


def other_versions(paths: Paths, run: RunID) -> list[Version]:
    """Return the other versions of a run's job."""
    if (own := read_version(paths.run_dir(run), run)) is None:
        return []
    return [each for each in stored_versions(paths) if each.job == own.job and each != own]


def job_runs(paths: Paths, run: RunID | None) -> list[RunID]:
    """Return a run and the other versions of its job."""
    return [run, *(version.run for version in other_versions(paths, run))] if run else []
