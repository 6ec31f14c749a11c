"""Decide when training has diverged, by the same rule in every mode.

Continuing would only use up the run's steps and then present a useless model as finished.

    Of the last 20 steps                           Result
    10 were skipped for NaN or infinity            halted
    15 were skipped or had a ruined loss           halted
    15 were skipped or had a high or ruined loss   reported, until 3 steps in a row are normal

At the last step nothing can recover any more, so less evidence halts the run: see `_ends_badly`.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from murmura.protocols.learning.loss_limits import Level, LossLimits

WINDOW: Final = 20
"""Recent steps that are considered. Half of them leave room for three rollbacks to be tried first."""
_SUSTAINED: Final = 15
_RECENT: Final = 3
_SCRIPT_FACTOR: Final = 500.0
"""A script's loss has any sign and scale, and may grow by design."""
NEW_RUN: Final = "start a new run with a lower learning rate or with gradient clipping"

HALTED: Final = "its operator: training has diverged"
"""What a halted peer waits for."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Background:
    """What a node knows about its run before it trains."""

    steps: int
    limits: LossLimits
    remedy: str = NEW_RUN
    diverged_at: int | None = None


class _Step(NamedTuple):
    finite: bool
    level: Level


class Divergence:
    """Judges recent steps.

    Args:
      halts: stop training after divergence. False for scripts, whose `optimizer.step()` would
        never return.
    """

    def __init__(self, *, halts: bool) -> None:
        self._halts = halts
        self._steps: deque[_Step] = deque(maxlen=WINDOW)
        self._first_loss: float | None = None
        self._is_hopeless = False
        self._symptom = ""
        self._remedy = NEW_RUN
        self.limits = LossLimits()
        self.diverged = False

    def resume(self, background: Background) -> None:
        """Take the run's limits, and an earlier process's verdict until new steps refute it."""
        if not self._halts:
            return  # a script may have loaded any model
        self.limits = background.limits
        self._remedy = background.remedy
        if (step := background.diverged_at) is not None:
            self._steps.extend([_Step(finite=True, level=Level.RUINED)] * WINDOW)
            self._symptom = f"it has not recovered since step {step:,}"
            self._is_hopeless = step + 1 >= background.steps
            self.diverged = True

    def starts_from(self, loss: float) -> None:
        """Set the initial model's training loss, which is otherwise that of the `first` step."""
        self._first_loss = loss

    def record(
        self,
        *,
        finite: bool,
        loss: float | None = math.nan,
        first: bool = False,
        last: bool = False,
    ) -> None:
        """Record a step, which may be the run's `first` or `last`.

        Args:
          loss: NaN if it is unknown, and None if the step had no samples.
        """
        if loss is not None or not finite:
            level = self._level(loss, first=first)
            self._steps.append(_Step(finite, level))
        if self._steps:
            self._judge(last=last)

    def retract(self, *, last: bool = False) -> None:
        """Count the newest step as failed after all: the parameters that it left are unusable."""
        if self._steps:
            self._steps.pop()
        self.record(finite=False, last=last)

    def retry(self) -> None:
        """Allow training from another peer's model. It halts again if the failures continue."""
        self.diverged = self._is_hopeless = False

    def lift_halt(self) -> None:
        """Allow further steps, and keep the verdict until they refute it."""
        self._is_hopeless = False

    @property
    def halted(self) -> bool:
        return self.diverged and self._is_hopeless and self._halts

    @property
    def is_alarming(self) -> bool:
        """Whether the last step was abnormal."""
        return bool(self._steps) and self._steps[-1].level is not Level.NORMAL

    @property
    def problem(self) -> str:
        """The message for the operator, or an empty string."""
        if not self.diverged:
            return ""
        symptom = self._symptom
        if (failures := self._failures) > sum(
            step.finite and step.level > Level.NORMAL for step in self._steps
        ):
            symptom = f"{failures} of the last {len(self._steps)} steps gave NaN or infinity"
        return f"training has diverged{' and is halted' if self.halted else ''}: {symptom}; {self._remedy}"

    @property
    def _failures(self) -> int:
        return sum(not step.finite for step in self._steps)

    def _level(self, loss: float | None, *, first: bool) -> Level:
        """Classify a loss, and note the symptom if it is abnormal."""
        if loss is None or not math.isfinite(loss):
            return Level.NORMAL
        if self._first_loss is None and (first or not self._halts):
            self._first_loss = loss if self._halts else _SCRIPT_FACTOR * max(1.0, abs(loss))
        limits = self.limits
        if self._first_loss is not None:
            limits = limits.with_first(self._first_loss)
        if limits.is_collapsed(loss):
            self._symptom = "the model predicts every token equally"
        elif loss > limits.high:
            self._symptom = f"the training loss has stayed above {limits.high:.3g}"
        return limits.level(loss)

    def _judge(self, *, last: bool) -> None:
        levels = [step.level if step.finite else Level.RUINED for step in self._steps]
        is_sustained = any(levels[-_RECENT:]) and sum(map(bool, levels)) >= _SUSTAINED
        keeps_failing = 2 * self._failures >= WINDOW
        if last:
            self.diverged = self._is_hopeless = keeps_failing or self._ends_badly(levels)
        elif not (keeps_failing or is_sustained):
            self.diverged = self._is_hopeless = False
        elif levels[-1] is not Level.NORMAL:
            self.diverged = True
            is_ruined = levels[-1] is Level.RUINED and levels.count(Level.RUINED) >= _SUSTAINED
            self._is_hopeless = keeps_failing or is_ruined

    def _ends_badly(self, levels: list[Level]) -> bool:
        """Most steps were skipped, or most were abnormal without a recovery, or the last losses were."""
        abnormal = sum(map(bool, levels))
        return (
            2 * self._failures > len(levels)
            or (2 * abnormal > max(len(levels), _RECENT) and any(levels[-_RECENT:]))
            or sum(step.level > Level.NORMAL for step in list(self._steps)[-_RECENT:]) == _RECENT
        )
