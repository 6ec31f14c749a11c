"""How training has gone since this node started, and how long the rest will take: for people, in bounded memory."""

from __future__ import annotations

from collections import deque
from typing import Final

from murmura.node.http.history import History, Point
from murmura.swarm.mode import Progress

POINT_EVERY_S: Final = 2.0
"""Between points of the curves at first; they thin out as the node gets older."""
WINDOW_S: Final = 600.0
"""The speed is that of so long: a machine that does other things besides is slow for minutes."""
_SEEN_EVERY_S: Final = 10.0


class Pace:
    """Fed with the progress; knows no clock."""

    def __init__(self) -> None:
        self.history = History(POINT_EVERY_S)
        self.seconds_left: float | None = None
        """None where it cannot be told."""
        self._seen: deque[tuple[float, int]] = deque()
        self._point_s = -POINT_EVERY_S

    def take(self, at_s: float, progress: Progress) -> None:
        """Take how it goes.

        Args:
          at_s: seconds since the node started.
        """
        self.seconds_left = self._left_s(at_s, progress)
        if not progress.in_run or at_s - self._point_s < POINT_EVERY_S * 0.99:
            return
        self._point_s = at_s
        self.history.add(
            Point(
                at_s=round(at_s, 1),
                step=progress.step,
                loss=progress.loss,
                held_out_loss=progress.held_out_loss,
                samples_per_second=progress.samples_per_second,
                peers=progress.peers,
            )
        )

    def _left_s(self, at_s: float, progress: Progress) -> float | None:
        step, seen = progress.step, self._seen
        if step is None or progress.steps is None:
            return None
        if seen and step < seen[-1][1]:
            seen.clear()  # it went back to a checkpoint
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
