"""Everything that a node has stored of a run's model. It reads only the disk, and no tensors.

Resuming, exporting, amending, pruning and a team's queue all start from it, in any state of the node.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from pathlib import Path

from murmura.protocols.ids import RunID
from murmura.protocols.learning.validation import ValidationHistory
from murmura.protocols.models.model_records import (
    START_PART,
    ModelRecord,
    Position,
    StoredPart,
    records_of,
)
from murmura.protocols.models.model_standing import Judge, ModelStanding, without_evidence
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.state.abandoned import abandoned_checkpoints
from murmura.swarm.runtime.state.best_files import BestPart, read_history, scan_best
from murmura.swarm.runtime.state.checkpoint import FOLDER, WHOLE, Checkpoint, Refused, scan
from murmura.swarm.runtime.state.copy_files import scan_copies
from murmura.swarm.runtime.state.final import FinalRecord, read_final
from murmura.swarm.runtime.state.start import parameters_file
from murmura.swarm.runtime.state.whole_models import part_of


@dataclass(frozen=True, slots=True)
class StartFile:
    """The whole model from which an amendment or a recut starts (`swarm.runtime.state.portable`)."""

    path: Path
    step: int
    sha256: str


@dataclass(frozen=True, slots=True)
class StoredRun:
    """One run's directory."""

    run_id: RunID
    folder: Path
    spec: RunSpec | None
    checkpoints: list[Checkpoint]
    refused: list[Refused]
    best: dict[BestPart, Checkpoint]
    best_refused: list[Refused]
    history: ValidationHistory
    abandoned: list[Checkpoint]
    copies: list[Checkpoint] = field(default_factory=list)
    """A pipeline member's copies of all stages."""
    start: StartFile | None = None
    final: FinalRecord | None = None
    """None in a run that is unfinished, or that an earlier release has finished."""
    faulty: list[Checkpoint] = field(default_factory=list)
    """States with a suspended host's work. `judged_by` moves them here, like the following."""
    superseded: list[Checkpoint] = field(default_factory=list)
    """States from which the run has gone back for another reason."""
    judge: Judge = without_evidence

    def judged_by(self, judge: Judge) -> StoredRun:
        """Set the undone states aside, so that nothing continues from them by accident."""
        undone = {state: judge(*state.manifest.order).undone for state in self.states}
        return replace(
            self,
            checkpoints=[state for state in self.checkpoints if not undone[state]],
            copies=[state for state in self.copies if not undone[state]],
            faulty=[state for state in undone if undone[state] == "faulty"],
            superseded=[state for state in undone if undone[state] == "superseded"],
            judge=judge,
        )

    def standing(self, step: int) -> ModelStanding:
        """Judge the model after a step, in the history of the newest state that counts."""
        return self._standing(max((state.manifest.epoch for state in self.states), default=0), step)

    def records(self, parts: Collection[str]) -> list[ModelRecord]:
        """Describe the models that consist of these parts, the undone ones included."""
        start = self.start
        first = StoredPart(Position(0, start.step), START_PART, start.sha256) if start else None
        return records_of(map(part_of, (*self.states, *self.undone)), parts, self._standing, first)

    @property
    def undone(self) -> list[Checkpoint]:
        return [*self.superseded, *self.faulty]

    @property
    def states(self) -> list[Checkpoint]:
        """The checkpoints and copies from which parts can resume, the exact ones first."""
        return [*self.checkpoints, *self.copies]

    @property
    def has_weights(self) -> bool:
        return bool(self.states or self.best or self.start or self.undone)

    def _standing(self, term: int, step: int) -> ModelStanding:
        standing = self.judge(term, step)
        is_last = self.spec is not None and step >= self.spec.training.steps
        has_passed_last_audit = standing.unchecked is not None and standing.is_settled
        has_ended = self.final is not None or has_passed_last_audit
        return replace(standing, is_final=is_last and has_ended and not standing.undone)


def inventory_of(folder: Path, run: RunSpec) -> StoredRun:
    """List a run's directory, including any undone states. Blocks."""
    return read_inventory(folder, run.run_id, run)


def read_inventory(folder: Path, run_id: RunID, run: RunSpec | None) -> StoredRun:
    """Like `inventory_of`, also for a directory whose run file is unreadable."""
    found, refused = scan(folder / FOLDER, run_id)
    whole, odd = scan(folder / WHOLE, run_id)
    best, best_refused = scan_best(folder / FOLDER, run_id)
    return StoredRun(
        run_id,
        folder,
        run,
        checkpoints=found + whole,
        refused=refused + odd,
        best=best,
        best_refused=best_refused,
        history=read_history(folder / FOLDER),
        abandoned=abandoned_checkpoints(folder, run_id),
        copies=scan_copies(folder / FOLDER, run_id),
        start=_start_file(folder, run) if run else None,
        final=read_final(folder, run) if run else None,
    )


def _start_file(folder: Path, run: RunSpec) -> StartFile | None:
    if run.start is None or not (path := parameters_file(folder, run.start.sha256)).is_file():
        return None
    return StartFile(path, run.start.step, run.start.sha256)
