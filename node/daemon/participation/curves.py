"""A run's training curves and estimated time remaining, in bounded memory."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Final

from murmura.node.stored.history.curves import History, Point
from murmura.node.stored.history.sampling import run_rate
from murmura.node.stored.history.timeline import Record
from murmura.swarm.mode import Progress

POINT_EVERY_S: Final = 2.0
"""The initial interval between curve points. They are downsampled over time."""
WINDOW_S: Final = 600.0
"""The window for measuring speed. A shared machine can be slow for minutes at a time."""
_SEEN_EVERY_S: Final = 10.0


class Curves:
    """Accumulates progress samples. The caller supplies the time."""

    def __init__(self) -> None:
        self.history = History(POINT_EVERY_S)
        self.seconds_left: float | None = None
        """None if it cannot be estimated."""
        self._seen: deque[tuple[float, int]] = deque()
        self._first_step: int | None = None
        self._point_s = -POINT_EVERY_S
        self._point: Point | None = None
        self.earlier_s = 0.0
        """The running time before this start."""
        self.batch = 0
        """The run's global batch, once it is known."""

    def restore(self, records: Iterable[Record]) -> None:
        """Replace the curves with stored records."""
        self.history = History(POINT_EVERY_S)
        self._point = None
        for r in records:
            self._point = Point(
                r.at_s,
                r.step,
                r.loss,
                r.held_out_loss,
                r.samples_per_second,
                r.peers or 0,
                r.run_samples_per_second,
            )
            self.history.add(self._point)

    def take(self, at_s: float, progress: Progress) -> None:
        """Record a progress sample, taken `at_s` seconds after the node started."""
        self.seconds_left = self._left_s(at_s, progress)
        is_last = progress.steps is not None and progress.step == progress.steps
        is_due = is_last or at_s - self._point_s >= POINT_EVERY_S * 0.99
        if not (progress.in_run and is_due and self._is_news(progress)):
            return
        self._point_s = at_s
        self._point = Point(
            at_s=round(self.earlier_s + at_s, 1),
            step=progress.step,
            loss=progress.loss,
            held_out_loss=progress.held_out_loss,
            samples_per_second=progress.samples_per_second,
            peers=progress.peers,
            run_samples_per_second=run_rate(progress, self.batch),
        )
        self.history.add(self._point)

    def _is_news(self, progress: Progress) -> bool:
        """An idle or finished node must not crowd out the points of its training."""
        last = self._point
        if last is None or last.step is None or progress.step is None:
            return True
        if progress.step == last.step:
            loss = progress.held_out_loss
            return loss is not None and math.isfinite(loss) and loss != last.held_out_loss
        return progress.step > last.step

    def _left_s(self, at_s: float, progress: Progress) -> float | None:
        step = progress.step
        seen = self._seen
        if step is None or progress.steps is None:
            return None
        if not seen or step < seen[-1][1]:  # it has started, or gone back to a checkpoint
            self._first_step = step
        if seen and self._first_step in (step, seen[-1][1]):
            seen.clear()  # the wait for a first step includes downloads and other members
        while len(seen) > 1 and at_s - seen[1][0] >= WINDOW_S:
            seen.popleft()
        if not seen or at_s - seen[-1][0] >= _SEEN_EVERY_S:
            seen.append((at_s, step))
        began_s, first = seen[0]
        if step >= progress.steps:
            return 0.0
        if progress.steps_per_second:
            return (progress.steps - step) / progress.steps_per_second
        if step == first or at_s - began_s < POINT_EVERY_S:
            return None
        return (progress.steps - step) * (at_s - began_s) / (step - first)
