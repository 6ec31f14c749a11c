"""Decide when a peer's training has diverged.

A step with a non-finite loss or gradient is skipped, and an occasional one is harmless. When such
steps are as common as useful ones, continuing would only use up the run's steps and then present
an untrained model as finished.
"""

from __future__ import annotations

from collections import deque
from typing import Final

WINDOW: Final = 20
"""Recent steps that are considered. Half of them leave room for three rollbacks to be tried first."""

HALTED: Final = "its operator: training has diverged"
"""What a halted peer waits for."""


class Divergence:
    """Tracks whether recent steps were finite.

    Args:
      halts: stop training after divergence. False for scripts, whose `optimizer.step()` would
        never return.
    """

    def __init__(self, *, halts: bool) -> None:
        self._halts = halts
        self._failed: deque[bool] = deque(maxlen=WINDOW)
        self.diverged = False

    def record(self, *, finite: bool, last: bool = False) -> None:
        """Record a step. At the `last` one, a run shorter than the window is judged as it is."""
        self._failed.append(not finite)
        failures = sum(self._failed)
        too_many = 2 * failures >= WINDOW or (last and 2 * failures > len(self._failed))
        self.diverged = too_many and (self.diverged or last or not finite)

    def retract(self, *, last: bool = False) -> None:
        """Count the newest step as failed after all: the parameters that it left are unusable."""
        if self._failed:
            self._failed.pop()
        self.record(finite=False, last=last)

    def retry(self) -> None:
        """Allow training from another peer's model. It halts again if the failures continue."""
        self.diverged = False

    @property
    def halted(self) -> bool:
        return self.diverged and self._halts

    @property
    def problem(self) -> str:
        """The message for the operator, or an empty string."""
        if not self.diverged:
            return ""
        return (
            f"training has diverged{' and is halted' if self.halted else ''}: {sum(self._failed)} of"
            f" the last {len(self._failed)} steps gave NaN or infinity; start a new run with a lower"
            " learning rate or with gradient clipping"
        )
