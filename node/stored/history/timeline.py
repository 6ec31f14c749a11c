"""A run's metrics by step, in bounded memory. No clock and no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Final, Literal

from murmura.protocols.schema import Natural, Range

SERIES_MAX: Final = 4096
AMENDMENTS_MAX: Final = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """One line of the metrics file; docs/reference/node.md describes the keys."""

    kind: Literal["train", "validation", "amendment", "rewind"]
    step: Natural
    time: Annotated[float, Range(0.0)]
    at_s: Annotated[float, Range(0.0)] = 0.0
    amendment: Natural = 0
    loss: float | None = None
    held_out_loss: float | None = None
    samples_per_second: float | None = None
    run_samples_per_second: float | None = None
    peers: Natural | None = None
    summary: str | None = None


class Timeline:
    """The records that still apply. Each series has increasing steps."""

    def __init__(self) -> None:
        self.train: list[Record] = []
        self.validation: list[Record] = []
        self.amendments: list[Record] = []

    def records(self) -> list[Record]:
        return sorted((*self.train, *self.validation, *self.amendments), key=lambda r: r.step)

    def validation_at(self, step: int) -> float | None:
        """Return the newest validation loss at or before a step."""
        return next((r.loss for r in reversed(self.validation) if r.step <= step), None)

    def add(self, record: Record) -> None:
        """A record replaces those of its kind at the same step or later."""
        if record.kind == "rewind":
            _truncate(self.train, record.step + 1)
            _truncate(self.validation, record.step + 1)
            self.amendments = [replace(r, step=min(r.step, record.step)) for r in self.amendments]
        elif record.kind == "amendment":
            others = [r for r in self.amendments if r.amendment != record.amendment]
            self.amendments = [*others, record][-AMENDMENTS_MAX:]
        else:
            series = self.train if record.kind == "train" else self.validation
            _truncate(series, record.step)
            series.append(record)
            if len(series) > SERIES_MAX:
                series[:] = thinned(series, SERIES_MAX // 2)


def thinned(series: Sequence[Record], count: int) -> list[Record]:
    """Keep at most `count` records, evenly spaced by step, with both ends and the lowest loss."""
    if len(series) <= count:
        return list(series)
    first = series[0].step
    span = series[-1].step - series[0].step
    buckets = {(r.step - first) * (count - 2) // span: r for r in reversed(series)}
    best = min(series, key=lambda r: (r.loss is None, r.loss or 0.0))
    return sorted({*buckets.values(), best}, key=lambda r: r.step)


def _truncate(series: list[Record], step: int) -> None:
    while series and series[-1].step >= step:
        series.pop()
