"""Retain a stage's share of the best model, and serve it to the peer that exports.

The record that commits step t + 1 carries the validation loss of step t. Every stage sees it before
it applies that step, so all retain the same step without further messages. The final model needs no
copy, because it remains the stages' state.
"""

from __future__ import annotations

from typing import Final

from murmura.protocols.learning.validation import Validation
from murmura.protocols.pipeline.view import Record
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import part_name
from murmura.swarm.runtime.state.best import BestStore, served_part
from murmura.swarm.runtime.state.best_files import BestPart
from murmura.swarm.runtime.state.part import Part

BEST_PREFIX: Final = "best/"


def validation_of(record: Record) -> Validation | None:
    """Return the evaluation that a record reports, if any."""
    if not record.commits_step or record.held_out_loss is None or record.step < 1:
        return None
    return Validation(record.step - 1, record.held_out_loss)


def retain_stage(store: BestStore, hosted: HostedStage, record: Record) -> None:
    """Keep the stage's parameters if the record shows them to be the best. On the compute thread."""
    validation = validation_of(record)
    if validation is not None and validation.step == hosted.version:
        part = BestPart(part_name(hosted.stage), validation)
        store.retain_vector(part, hosted.flat, hosted.layout.views)


def wire_name(part: BestPart) -> str:
    """Return the name under which the `state` service offers a retained stage."""
    return f"{BEST_PREFIX}{part.name}/{part.validation.step}/{part.validation.loss!r}"


def served_stage(store: BestStore, name: str) -> Part | None:
    """Return the retained stage that a peer asks for, if this node has it."""
    part = next((part for part in store.parts if wire_name(part) == name), None)
    return served_part(store, part, name) if part else None
