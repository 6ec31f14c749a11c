"""The training curves for the status page, in bounded memory. No clock and no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeVar

from murmura.protocols.status.node import CurveColumns

POINTS_MAX: Final = 512
"""More than a phone's width in pixels; 20 KB as JSON."""

_Value = TypeVar("_Value", float, float | None)


@dataclass(frozen=True, slots=True)
class Point:
    """The metrics at one moment; None where unknown."""

    at_s: float
    """The node's running time in this run, over all restarts."""
    step: int | None
    loss: float | None
    held_out_loss: float | None
    samples_per_second: float | None
    peers: int
    run_samples_per_second: float | None = None
    """The total over all members, in a mode that measures it."""

    @property
    def own_rate(self) -> float | None:
        """The total is measured over a longer time, but one member cannot exceed it."""
        own = self.samples_per_second
        return own and min(own, self.run_samples_per_second or own)


class History:
    """Keeps evenly spaced points. When full, it drops every second one and doubles the interval."""

    def __init__(self, every_s: float, points_max: int = POINTS_MAX) -> None:
        self._every_s = every_s
        self._points_max = points_max
        self._points: list[Point] = []

    @property
    def points(self) -> tuple[Point, ...]:
        return tuple(self._points)

    def add(self, point: Point) -> None:
        """Add a point. Within the interval it replaces the last one, so the newest is always kept."""
        kept = self._points
        if len(kept) > 1 and point.at_s - kept[-2].at_s < self._every_s * 0.999:
            kept[-1] = point
            return
        kept.append(point)
        if len(kept) > self._points_max:
            self._points = kept[::2]
            self._every_s *= 2

    def columns(self) -> CurveColumns:
        """Return the points as one list per quantity, which is half the size of a list of dicts."""
        points = self._points
        return {
            "at_s": [_short(point.at_s) for point in points],
            "step": [point.step for point in points],
            "loss": [_short(point.loss) for point in points],
            "held_out_loss": [_short(point.held_out_loss) for point in points],
            "samples_per_second": [_short(point.own_rate) for point in points],
            "peers": [point.peers for point in points],
            "run_samples_per_second": [_short(point.run_samples_per_second) for point in points],
        }


def _short(value: _Value) -> _Value:
    """Round to what a curve can show."""
    return float(f"{value:.5g}") if isinstance(value, float) else value
