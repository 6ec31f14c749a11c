"""The file in which a node keeps the score of its run's final model."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.protocols.learning.answers import Answers
from murmura.protocols.run import RunSpec
from murmura.protocols.run.overfitting import Overfitting
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.runtime.state.best_files import read_history
from murmura.swarm.runtime.state.checkpoint import FOLDER
from murmura.swarm.runtime.state.files import replacing, write_all

_FILE: Final = "answers.json"


@dataclass(frozen=True, slots=True)
class Scored:
    phase: str
    model: str
    """Tells apart the final models that one phase may have, as after a partition."""
    answers: Answers | None = None


def stored_answers(folder: Path, run: RunSpec, step: int) -> Answers | None:
    """Return the score that this node has measured for the run's model at `step`."""
    stored = read_scored(folder, run)
    return stored.answers.at(step) if stored and stored.answers else None


def stored_overfitting(folder: Path, run: RunSpec) -> Overfitting:
    answers = stored_answers(folder, run, run.training.steps)
    return Overfitting(run, read_history(folder / FOLDER), answers)


def read_scored(folder: Path, run: RunSpec) -> Scored | None:
    try:
        stored = decode(Scored, json.loads((folder / _FILE).read_bytes()))
    except (OSError, SchemaError, ValueError):
        return None
    return stored if stored.phase == str(run.phase_id) and stored.answers else None


def write_scored(folder: Path, result: Scored) -> None:
    with replacing(folder / _FILE) as file:
        write_all(file, json.dumps(encode(result)).encode())
