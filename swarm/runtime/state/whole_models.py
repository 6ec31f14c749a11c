"""Connects checkpoints with `protocols.models.model_records`. Does not import torch."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from murmura.protocols.models.model_records import Position, StoredPart, records_of, usable
from murmura.protocols.models.model_standing import Judge, without_evidence
from murmura.swarm.runtime.state.checkpoint import Checkpoint


@dataclass(frozen=True, slots=True)
class WholeModel:
    step: int
    files: tuple[Checkpoint, ...]
    """At least one for each part, in the order in which they were given."""


def part_of(checkpoint: Checkpoint) -> StoredPart:
    manifest = checkpoint.manifest
    return StoredPart(Position(*manifest.order), manifest.part, manifest.sha256)


def whole_models(
    checkpoints: Iterable[Checkpoint], parts: Collection[str], judge: Judge = without_evidence
) -> list[WholeModel]:
    """Return the files of the usable models, in the order of preference."""
    found = [(part_of(checkpoint), checkpoint) for checkpoint in checkpoints]
    models = []
    for record in usable(records_of((part for part, _ in found), parts, judge)):
        files = (c for p, c in found if p.position == record.position and p.name in record.parts)
        models.append(WholeModel(record.position.step, tuple(files)))
    return models
