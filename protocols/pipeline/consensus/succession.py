"""Checks whether a record may follow another: its membership, and that a step counts each microbatch once.

All members apply the same check. Its result is cached on the record, per predecessor, because thousands of simulated
members share one object.
"""

from __future__ import annotations

from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.view import (
    Record,
    coverage_problem,
    membership_problem,
    shape_problem,
)


def shape_verdict(record: Record, settings: LedgerSettings) -> str | None:
    """Return why a record is invalid regardless of its predecessor, or None."""
    if b"" not in record.verdicts:
        record.verdicts[b""] = shape_problem(record, stages=settings.stages)
    return record.verdicts[b""]


def successor_verdict(
    record: Record, ours: Record, digest: bytes, settings: LedgerSettings
) -> str | None:
    """Return why a record cannot follow `ours`, whose digest is `digest`, or None."""
    if record.index != ours.index + 1 or record.previous != digest:
        return "the record does not follow ours"
    if (record.epoch, record.forks, record.began) != (ours.epoch, ours.forks, ours.began):
        return "the record is of another term"
    if record.step != ours.step + (1 if record.commits_step else 0):
        return "the step does not follow ours"
    if digest not in record.verdicts:
        problem = membership_problem(record, ours.view, stages=settings.stages)
        if problem is None and record.commits_step:
            problem = coverage_problem(
                record, ours.view, microbatches=settings.microbatches, stages=settings.stages
            )
        record.verdicts[digest] = problem
    return record.verdicts[digest]
