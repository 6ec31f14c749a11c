"""The record that a run has finished, with the identity of its final model. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

from murmura.protocols.run import RunSpec
from murmura.protocols.schema import Size, encode
from murmura.swarm.runtime.state.checkpoint import FOLDER
from murmura.swarm.runtime.state.sealed import read_record, write_sealed

FINAL: Final = "final.msgpack"
"""Among the checkpoints, so that it is deleted and put aside with them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FinalRecord:
    revision: bytes
    """See `revision_of`."""
    name: str
    """See `swarm.mode.Concluding`."""
    sha256: Annotated[str, Size(0, 64)] = ""
    """The hash of all trained parameters; empty until this node has seen the whole model."""
    export: Annotated[str, Size(0, 64)] = ""
    """A fingerprint of the files to which a job or the team's queue has written that model."""
    export_path: str = ""


def revision_of(run: RunSpec) -> bytes:
    """Return a value that changes with every amendment of the training settings."""
    return run.amendment.digest if run.amendment else bytes(run.run_id)


def read_final(folder: Path, run: RunSpec) -> FinalRecord | None:
    """Return the record in a run's directory, unless it is damaged or an amendment has followed."""
    record = read_record(FinalRecord, folder / FOLDER / FINAL, run.run_id)
    return record if record and record.revision == revision_of(run) else None


def write_final(folder: Path, run: RunSpec, record: FinalRecord) -> None:
    """Blocks. Raises OSError."""
    (folder / FOLDER).mkdir(mode=0o700, exist_ok=True)
    write_sealed(folder / FOLDER / FINAL, run.run_id, encode(record))
