"""The stored record of a mixture's final model: a checkpoint without tensors. Needs no torch."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.models.model_records import ModelRecord, Position
from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.moe.result.messages import FinalModel
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.runtime.state.checkpoint import (
    Checkpoint,
    CheckpointManifest,
    CheckpointRefusedError,
)
from murmura.swarm.runtime.state.final import revision_of

FINAL_PART: Final = "final-model"


@dataclass(frozen=True, slots=True)
class FinalNote:
    """The note of that checkpoint."""

    revision: bytes
    model: FinalModel
    is_disputed: bool = False
    """A host was accused when this node accepted the model. No check follows the end."""

    def standing(self, run: RunSpec) -> ModelStanding:
        disputed_after = run.first_step if self.is_disputed else None
        is_final = self.revision == revision_of(run)
        return ModelStanding(is_final=is_final, disputed_after=disputed_after)


def note_of(manifest: CheckpointManifest) -> FinalNote:
    """Raises CheckpointRefusedError."""
    try:
        return decode(FinalNote, unpack_untrusted(manifest.note_bytes))
    except (RemoteProtocolError, SchemaError) as error:
        raise CheckpointRefusedError("it does not list the final model's parts") from error


def final_notes(checkpoints: Iterable[Checkpoint]) -> dict[Position, FinalNote]:
    """Return each end of the run, also those before amendments. Of two nodes, the first counts."""
    notes: dict[Position, FinalNote] = {}
    for manifest in (c.manifest for c in checkpoints if c.manifest.part == FINAL_PART):
        with suppress(CheckpointRefusedError):
            notes.setdefault(Position(*manifest.order), note_of(manifest))
    return notes


def final_records(
    run: RunSpec, checkpoints: Iterable[Checkpoint], parts: Sequence[str]
) -> list[ModelRecord]:
    """Return the records of those ends, oldest first. `parts` begins with the trunk."""
    records: list[ModelRecord] = []
    for position, note in sorted(final_notes(checkpoints).items()):
        hashes = [part.hex() for part in (note.model.trunk, *note.model.experts)]
        record = ModelRecord(
            position=position,
            parent=records[-1].position if records else None,
            parts=dict(zip(parts, hashes, strict=False)),
            is_whole=len(hashes) == len(parts),
            standing=note.standing(run),
        )
        records.append(record)
    return records
