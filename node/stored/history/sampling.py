"""Decides which records to add to a timeline, given the state of training. No clock and no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from murmura.node.stored.history.timeline import AMENDMENTS_MAX, Record, Timeline
from murmura.protocols.learning.validation import Validation
from murmura.protocols.status.services import AmendmentRow
from murmura.swarm.mode import Progress

_SUMMARY_MAX: Final = 200


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    progress: Progress
    time: float
    at_s: float
    batch: int = 0
    """The run's global batch."""
    validations: Sequence[Validation] = ()
    """Empty in a mode that keeps no history of them."""
    amendments: Sequence[AmendmentRow] = ()
    phase: int = 0
    first_step: int = 0
    """The last amendment that restarted training at an agreed step, and that step."""

    def record(self, **values: Any) -> Record:
        common = {"time": round(self.time, 3), "at_s": round(self.at_s, 1), "amendment": self.phase}
        return Record(**(common | values))


def observe(timeline: Timeline, seen: Observation) -> list[Record]:
    """Add what is new to the timeline, and return it."""
    step = seen.progress.step
    added = []
    if step is None or not seen.progress.in_run:
        return []
    for source in (_rewinds, _amendments, _validations, _training):
        for record in source(timeline, seen, step):
            timeline.add(record)
            added.append(record)
    return added


def _rewinds(timeline: Timeline, seen: Observation, step: int) -> Iterator[Record]:
    ends = (*timeline.train[-1:], *timeline.validation[-1:])
    if any(end.amendment != seen.phase and end.step > seen.first_step for end in ends):
        yield seen.record(kind="rewind", step=seen.first_step)
    # A node that has not trained since its restart may still catch up.
    elif seen.progress.loss is not None and any(end.step > step for end in ends):
        yield seen.record(kind="rewind", step=step)


def _amendments(timeline: Timeline, seen: Observation, step: int) -> Iterator[Record]:
    known = {(record.amendment, record.summary) for record in timeline.amendments}
    for item in seen.amendments[-AMENDMENTS_MAX:]:
        number = item["number"]
        summary = item["summary"][:_SUMMARY_MAX]
        if (number, summary) not in known:
            at = step if item["step"] is None else item["step"]
            yield seen.record(kind="amendment", step=at, amendment=number, summary=summary)


def _validations(timeline: Timeline, seen: Observation, step: int) -> Iterator[Record]:
    last = timeline.validation[-1] if timeline.validation else None
    since, known = (last.step, last.loss) if last else (0, None)
    losses = {entry.step: entry.loss for entry in seen.validations if since <= entry.step <= step}
    latest = _finite(seen.progress.held_out_loss)
    if not seen.validations and latest is not None and latest != known and step >= since:
        losses[step] = latest
    for at, loss in sorted(losses.items()):
        if (at, loss) != (since, known):
            yield seen.record(kind="validation", step=at, loss=loss)


def _training(timeline: Timeline, seen: Observation, step: int) -> Iterator[Record]:
    progress = seen.progress
    if not timeline.train or step > timeline.train[-1].step:
        yield seen.record(
            kind="train",
            step=step,
            loss=_finite(progress.loss),
            held_out_loss=_finite(progress.held_out_loss),
            samples_per_second=_finite(progress.samples_per_second),
            run_samples_per_second=run_rate(progress, seen.batch),
            peers=progress.peers,
        )


def run_rate(progress: Progress, batch: int) -> float | None:
    """Return the samples per second of all members together, if the mode measures the run's speed."""
    return _finite((progress.steps_per_second or 0.0) * batch) or None


def _finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None
