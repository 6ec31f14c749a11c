"""Moves a script's learning-rate scheduler to a given step."""

from __future__ import annotations

import copy
from typing import Any, Final

from torch.optim.lr_scheduler import ChainedScheduler, LambdaLR, LRScheduler, ReduceLROnPlateau

_REPLAY_STEPS_MAX: Final = 100_000
"""Limits the work of one call, because the run's step is reported by other peers."""
_SCHEDULED: Final = ("lr", "momentum", "betas")


def is_step_based(scheduler: Any) -> bool:
    """Return whether a scheduler depends on the step count, and not on a metric."""
    scheduler = _unwrap(scheduler)
    return isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)


class SeekableSchedule:
    """Positions a step-based scheduler, whether or not the script also steps it."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = _unwrap(scheduler)
        self._save()

    def seek(self, step: int) -> None:
        """Set the learning rates to those of `step`, counted from 0.

        Most schedulers derive each rate from the previous one, so they are replayed, and cannot go
        back further than the previous call. `LambdaLR`, which transformers uses, jumps directly.
        """
        if isinstance(self._scheduler, LambdaLR):
            if self.position != step:
                self._scheduler.last_epoch = step - 1
                self._advance(1)
            return
        if self.position > step:
            self._restore()
        if self.position < step:
            self._advance(min(step - self.position, _REPLAY_STEPS_MAX))
        self._save()

    @property
    def position(self) -> int:
        scheduler = self._scheduler
        while isinstance(scheduler, ChainedScheduler):
            scheduler = scheduler._schedulers[0]
        return int(scheduler.last_epoch)

    def _advance(self, steps: int) -> None:
        # Other peers took the optimizer steps that torch would warn about.
        self._scheduler.optimizer._opt_called = True
        for _ in range(steps):
            self._scheduler.step()

    def _save(self) -> None:
        self._state = self._scheduler.state_dict()
        self._groups = [
            {key: copy.deepcopy(group[key]) for key in _SCHEDULED if key in group}
            for group in self._scheduler.optimizer.param_groups
        ]

    def _restore(self) -> None:
        self._scheduler.load_state_dict(self._state)
        for group, saved in zip(self._scheduler.optimizer.param_groups, self._groups, strict=False):
            group.update(saved)


def _unwrap(scheduler: Any) -> Any:
    """Return the torch scheduler inside Accelerate's wrapper."""
    return getattr(scheduler, "scheduler", scheduler)
