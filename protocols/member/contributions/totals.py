"""Earlier values of the ledger's running totals, so that a discarded lineage can be subtracted."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

from murmura.protocols.member.contributions.report import Samples
from murmura.protocols.schema import Natural, Size

POINTS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class Point:
    """A total after a step."""

    step: Natural = 0
    samples: Samples = 0.0


Points: TypeAlias = Annotated[tuple[Point, ...], Size(0, POINTS_MAX)]


class Totals:
    """One running total by step. Recent steps are all kept, and older ones are thinned."""

    def __init__(self, points: Iterable[Point] = ()) -> None:
        self._totals = {point.step: point.samples for point in points}

    def points(self) -> tuple[Point, ...]:
        return tuple(Point(*item) for item in sorted(self._totals.items()))

    def at(self, step: int) -> Point:
        """Return the last point up to `step`, which is a lower bound of the total at that step."""
        last = max((known for known in self._totals if known <= step), default=None)
        return Point() if last is None else Point(last, self._totals[last])

    def at_least(self, step: int, per_step_max: float) -> Point:
        """Like `at`, but also bound the total by the later points. A late joiner has only those."""
        later = (n - (at - step) * per_step_max for at, n in self._totals.items() if at > step)
        samples = max(later, default=0.0)
        return Point(step, samples) if samples > self.at(step).samples else self.at(step)

    def add(self, step: int, samples: float) -> None:
        """Add work that was complete at `step`."""
        self._totals[step] = self.at(step).samples
        for later in self._totals:
            if later >= step:
                self._totals[later] += samples
        self._thin()

    def reset(self, point: Point) -> None:
        """Make `point` the last point."""
        self._totals = {step: n for step, n in self._totals.items() if step < point.step}
        self._totals[point.step] = point.samples
        self._thin()

    def _thin(self) -> None:
        """Drop the point that holds the least work for its age. One before an absence stays."""
        if len(self._totals) <= POINTS_MAX:
            return
        steps = sorted(self._totals)
        totals = self._totals

        def loss(index: int) -> float:
            before, step, after = steps[index - 1 : index + 2]
            return (totals[step] - totals[before]) * (after - step) / (steps[-1] - step) ** 2

        del totals[steps[min(range(1, len(steps) - 1), key=loss)]]
