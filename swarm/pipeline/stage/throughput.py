"""A stage's throughput on this node. It is measured on real work, so it reflects other load on the machine."""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass, field
from statistics import median
from typing import Final, Literal, TypeAlias

from murmura.protocols.pipeline.performance import SPEED_MAX, SPEED_MIN, Timing

Pass: TypeAlias = Literal["forward", "backward", "loss"]

_LAST: Final = 16
"""The approximate number of microbatches averaged. The first ones are slower, because memory is allocated and code is loaded."""
_STEPS: Final = 5
"""The median of this many steps ignores one that waited for a host, or ran a validation."""


@dataclass(slots=True)
class PassTotals:
    """The calls of one step."""

    began_s: float
    passes: dict[Pass, tuple[float, int]] = field(default_factory=dict)
    """Seconds and microbatches."""


class PassTimes:
    """Seconds per microbatch in each direction, as running means. Written by the compute thread, read anywhere."""

    __slots__ = ("_seconds", "_seen", "_totals")

    def __init__(self) -> None:
        self._seconds: dict[Pass, float] = {}
        self._seen: dict[Pass, int] = {}
        self._totals: PassTotals | None = None

    def took(self, kind: Pass, seconds: float, microbatches: int) -> None:
        """Record the duration of one batched call."""
        seen = self._seen.get(kind, 0)
        share = min(1.0, max(1 / _LAST, 1 / (1 + seen / microbatches)))
        each = seconds / microbatches
        before = self._seconds.get(kind, 0.0)
        self._seconds[kind] = before + share * (each - before)
        self._seen[kind] = min(seen + microbatches, 1 << 20)
        self._totals = totals = self._totals or PassTotals(time.perf_counter() - seconds)
        total_s, count = totals.passes.get(kind, (0.0, 0))
        # Replaced, never modified: the event loop reads it.
        totals.passes = totals.passes | {kind: (total_s + seconds, count + microbatches)}

    def take_totals(self) -> PassTotals | None:
        """Return the calls since the last time, or None if there were none."""
        totals = self._totals
        self._totals = None
        return totals

    @property
    def microbatches_per_second(self) -> float:
        """The throughput of forward and backward passes together; 0 until enough microbatches are measured."""
        needed: tuple[Pass, ...] = ("loss",) if "loss" in self._seen else ("forward", "backward")
        if any(self._seen.get(kind, 0) < _LAST for kind in needed):
            return 0.0
        seconds = sum(self._seconds[kind] for kind in needed)
        return 1 / seconds if seconds > 0 else 0.0


class StepMeter:
    """Times whole steps. All stages see the same microbatches in them, so their speeds compare."""

    def __init__(self) -> None:
        self._ended_s: float | None = None
        self._sending_s = 0.0
        self._durations_s: deque[float] = deque(maxlen=_STEPS)
        self._timings: deque[Timing] = deque(maxlen=_STEPS)

    def end_step(
        self, now_s: float, totals: PassTotals | None, *, cost: float, sending_s: float
    ) -> None:
        """Record a committed step.

        Args:
          now_s: As `time.perf_counter`.
          cost: The stage's computation, measured in layers.
          sending_s: The time that this node has spent uploading so far.
        """
        began_s = self._ended_s
        if began_s is None:
            began_s = totals.began_s if totals else now_s
        step_s = now_s - began_s
        sent_s = sending_s - self._sending_s
        self._ended_s = now_s
        self._sending_s = sending_s
        if step_s <= 0:
            return
        self._durations_s.append(step_s)
        passes = totals.passes if totals else {}
        microbatch_s = sum(seconds / count for seconds, count in passes.values())
        if microbatch_s and ("loss" in passes or {"forward", "backward"} <= passes.keys()):
            timing = Timing(
                layers_per_second=min(SPEED_MAX, max(SPEED_MIN, cost / microbatch_s)),
                busy_share=min(1.0, sum(seconds for seconds, _ in passes.values()) / step_s),
                link_share=min(1.0, max(0.0, sent_s / step_s)),
            )
            self._timings.append(timing)

    @property
    def step_s(self) -> float | None:
        return median(self._durations_s) if self._durations_s else None

    @property
    def timing(self) -> Timing | None:
        if not self._timings:
            return None
        return Timing(
            layers_per_second=median(timing.layers_per_second for timing in self._timings),
            busy_share=round(median(timing.busy_share for timing in self._timings), 3),
            link_share=round(median(timing.link_share for timing in self._timings), 3),
        )
