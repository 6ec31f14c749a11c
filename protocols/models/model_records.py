"""Records of models whose parts are stored separately, and the choice among them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.models.model_standing import Judge, ModelStanding, Steps, without_evidence
from murmura.protocols.schema import Natural

START_PART: Final = "start"
"""The only part of the model from which an amendment starts."""


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """Names a model. A step alone does not, because a later term may train it again."""

    term: Natural
    step: Natural


@dataclass(frozen=True, slots=True)
class StoredPart:
    position: Position
    name: str
    sha256: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelRecord:
    position: Position
    parent: Position | None = None
    """The nearest recorded model from which this one was trained."""
    parts: dict[str, str]
    """The SHA-256 of each part that is present."""
    is_whole: bool = True
    standing: ModelStanding


def records_of(
    parts: Iterable[StoredPart],
    needed: Collection[str],
    judge: Judge = without_evidence,
    start: StoredPart | None = None,
) -> list[ModelRecord]:
    """Return a record of each model of which a part is present, oldest first.

    Args:
      parts: If one is given twice, the first counts.
      needed: The parts of a whole model. Others are ignored.
      start: A whole model in one piece, which becomes the first record.
    """
    names = frozenset(needed)
    hashes: dict[Position, dict[str, str]] = {}
    for part in parts:
        if part.name in names:
            hashes.setdefault(part.position, {}).setdefault(part.name, part.sha256)
    found = [(start.position, {START_PART: start.sha256})] if start else []
    records: list[ModelRecord] = []
    for position, present in (*found, *sorted(hashes.items())):
        parent = _ancestor(reversed(records), position)
        record = ModelRecord(
            position=position,
            parent=parent.position if parent else None,
            parts=present,
            is_whole=START_PART in present or present.keys() == names,
            standing=judge(position.term, position.step),
        )
        records.append(record)
    return records


def usable(records: Iterable[ModelRecord]) -> list[ModelRecord]:
    """Choose the models that may be resumed or taken home: the final one, and then the newest."""
    sound = (record for record in records if record.is_whole and not record.standing.undone)
    return sorted(sound, key=lambda each: (each.standing.is_final, each.position), reverse=True)


def recorded_standing(records: Sequence[ModelRecord], term: int, step: int) -> ModelStanding:
    """Judge by records alone. A model without one is like its parent, plus unchecked steps."""
    position = Position(term, step)
    if own := next((record for record in records if record.position == position), None):
        return own.standing
    parent = _ancestor(sorted(records, key=lambda each: each.position, reverse=True), position)
    standing = replace(parent.standing, is_final=False) if parent else ModelStanding()
    has_audits = any(record.standing.unchecked is not None for record in records)
    if standing.undone or not has_audits:
        return standing
    since = parent.position.step + 1 if parent else 1
    unchecked = _extended(standing.unchecked or (), since, step)
    return replace(standing, is_settled=False, unchecked=unchecked)


def _ancestor(newest_first: Iterable[ModelRecord], position: Position) -> ModelRecord | None:
    """A new term continues only from a model that is not undone."""

    def precedes(record: ModelRecord) -> bool:
        if record.position >= position or record.position.step > position.step:
            return False
        return record.position.term == position.term or not record.standing.undone

    return next(filter(precedes, newest_first), None)


def _extended(spans: tuple[Steps, ...], first: int, last: int) -> tuple[Steps, ...]:
    if first > last:
        return spans
    if spans and spans[-1][1] + 1 == first:
        return (*spans[:-1], (spans[-1][0], last))
    return (*spans, (first, last))
