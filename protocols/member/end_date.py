"""Forecasts the time until a run ends, from its present speed and its members' hours."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from murmura.protocols.member.pausing import MINUTES, Hours

_SLOT_MINUTES: Final = 10
_SLOT_S: Final = 60.0 * _SLOT_MINUTES
_DAY_S: Final = 60.0 * MINUTES


@dataclass(frozen=True, slots=True, kw_only=True)
class Worker:
    """A member that trains now, or will in its hours."""

    is_working: bool
    speed: float | None = None
    """While it works, in any unit. An unknown speed counts as the others' mean."""
    hours: Sequence[Hours] = ()
    """In UTC; empty for any time."""
    stage: int = 0
    """The run is as slow as the stage that has lost the most."""

    def works_at(self, minute: int) -> bool:
        return not self.hours or any(hours.contains(minute) for hours in self.hours)


def in_utc(hours: Iterable[Hours], utc_offset_s: int) -> tuple[Hours, ...]:
    shift = utc_offset_s // 60
    return tuple(Hours((h.begin - shift) % MINUTES, (h.end - shift) % MINUTES) for h in hours)


def seconds_to_end(left_s: float, workers: Collection[Worker], now_unix_s: float) -> float | None:
    """Return None if the members' hours never let the run advance.

    Args:
      left_s: the time that the run would need if those who work now did so without a break.
    """
    if not left_s or not any(worker.hours for worker in workers):
        return left_s
    first = int(now_unix_s // 60) + _SLOT_MINUTES // 2
    minutes = [minute % MINUTES for minute in range(first, first + MINUTES, _SLOT_MINUTES)]
    speeds = _relative_speeds(workers, minutes)
    if not (daily_s := _SLOT_S * sum(speeds)):
        return None
    days, rest_s = divmod(left_s, daily_s)
    if not rest_s:
        days, rest_s = days - 1, daily_s
    elapsed_s = days * _DAY_S
    for speed in speeds:
        if rest_s <= speed * _SLOT_S:
            return elapsed_s + rest_s / speed
        rest_s -= speed * _SLOT_S
        elapsed_s += _SLOT_S
    return elapsed_s


def _relative_speeds(workers: Collection[Worker], minutes: Sequence[int]) -> list[float]:
    """Return the run's speed at each minute of the day, as a multiple of its present speed."""
    usual = fmean([worker.speed for worker in workers if worker.speed] or [1.0])
    stages: dict[int, list[Worker]] = defaultdict(list)
    for worker in workers:
        stages[worker.stage].append(worker)
    rows = [
        [sum(w.speed or usual for w in hosts if w.works_at(minute)) / now for minute in minutes]
        for hosts in stages.values()
        if (now := sum(w.speed or usual for w in hosts if w.is_working))
    ]
    return [min(column) for column in zip(*rows, strict=True)]
