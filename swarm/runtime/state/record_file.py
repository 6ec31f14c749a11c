"""The sealed file with the records of a node's stored models. Functions block, and need no torch.

It is among the checkpoints, so what is known about them survives the loss of the evidence, and moves
with them when an amendment sets them aside.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.protocols.ids import RunID
from murmura.protocols.models.model_records import ModelRecord, recorded_standing
from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.schema import Natural, encode
from murmura.swarm.runtime.state.checkpoint import FOLDER
from murmura.swarm.runtime.state.sealed import read_record, write_sealed

RECORD_FILE: Final = "models.msgpack"


@dataclass(frozen=True, slots=True)
class SealedRecords:
    term: Natural
    """The newest term that the node knew when it wrote them."""
    records: tuple[ModelRecord, ...]

    def standing(self, term: int, step: int) -> ModelStanding:
        """See `protocols.models.model_standing.Judge`."""
        return recorded_standing(self.records, term, step)


def read_records(folder: Path, run: RunID) -> SealedRecords | None:
    """Return None if a run's directory has none, as before release 0.11, or if they are damaged."""
    return read_record(SealedRecords, folder / FOLDER / RECORD_FILE, run)


def write_records(folder: Path, run: RunID, sealed: SealedRecords) -> None:
    """Raises OSError."""
    (folder / FOLDER).mkdir(mode=0o700, exist_ok=True)
    write_sealed(folder / FOLDER / RECORD_FILE, run, encode(sealed))
