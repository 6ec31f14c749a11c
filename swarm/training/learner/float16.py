"""Gradients in float16 with loss scaling (arXiv:1710.03740), for GPUs whose tensor cores lack bfloat16.

A batch that overflows is computed again, with a lower scale or in float32. No step is skipped, so
a member trains every sample that it claims, and only a result in float32 can count as divergence.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor

from murmura.swarm.runtime.hosting.finite import is_finite
from murmura.swarm.runtime.hosting.memory import is_out_of_memory
from murmura.swarm.runtime.hosting.module import HostedModule

log = logging.getLogger(__name__)

_ERROR_MAX: Final = 0.1
"""Of the gradient, relative to that in float32."""
_COMPARED_ELEMENTS: Final = 1 << 20


class _UnsuitableError(Exception):
    """float16 gave no usable gradient."""


class Float16:
    """Decides the precision of one model's passes.

    Passes are functions that return the loss, add its gradient to an empty accumulator, and
    leave none if they fail. They use autocast while `is_active`, and differentiate `scaled` losses.
    """

    def __init__(self, hosted: HostedModule) -> None:
        self._hosted = hosted
        self._reset_scale()
        self._is_checked = False
        self.is_active = False
        self.problem = ""
        """Why this model has returned to float32."""

    def scaled(self, loss: Tensor) -> Tensor:
        return self._scaler.scale(loss) if self.is_active else loss

    def differentiate(self, passes: Callable[[], float], *, trial: Callable[[], float]) -> float:
        """Return the loss of `passes`. Before the first, `trial` is computed in both precisions."""
        if not self._is_checked:
            self._check(trial)
        if self.problem or not self._is_checked:
            return passes()
        try:
            return self._in_float16(passes)
        except _UnsuitableError as error:
            reason = str(error)
        loss = passes()
        if math.isfinite(loss) and is_finite(self._hosted.gradient()):
            self._give_up(reason)
        self._reset_scale()
        return loss

    def _check(self, trial: Callable[[], float]) -> None:
        trial()
        expected = self._take_gradient()
        if not is_finite(expected):
            return
        try:
            self._in_float16(trial)
            if (distance := self._take_gradient().dist(expected)) > _ERROR_MAX * expected.norm():
                trial()  # with dropout, any two passes differ
                if distance > 2 * self._take_gradient().dist(expected):
                    raise _UnsuitableError("has inaccurate gradients in float16")
        except _UnsuitableError as error:
            self._give_up(str(error))
        else:
            log.info("training with float16 products (`murmura run --no-float16` does not)")
        self._is_checked = True

    def _take_gradient(self) -> Tensor:
        """Return evenly spaced elements of the gradient, and reset it."""
        gradient = self._hosted.gradient()
        try:
            return gradient[:: len(gradient) // _COMPARED_ELEMENTS | 1].to("cpu", copy=True)
        finally:
            self._hosted.reset_gradient()

    def _in_float16(self, passes: Callable[[], float]) -> float:
        """Return the loss. Raises _UnsuitableError, and leaves no gradient after any error."""
        self.is_active = True
        try:
            while self._scale >= 1 and math.isfinite(loss := passes()):
                if self._unscale():
                    return loss
                self._hosted.reset_gradient()
            raise _UnsuitableError("overflows in float16")
        except Exception as error:
            self._hosted.reset_gradient()
            if not isinstance(error, RuntimeError) or is_out_of_memory(error):
                raise
            reason = str(error).strip().partition("\n")[0]
            raise _UnsuitableError(f"fails in float16 ({reason})") from error
        finally:
            self.is_active = False

    def _reset_scale(self) -> None:
        self._scaler = torch.GradScaler(self._hosted.device.type)
        self._scale: float = self._scaler.get_scale()

    def _unscale(self) -> bool:
        """Divide the gradient by the scale. If it has overflowed, lower the scale and return False."""
        optimizer: Any = SimpleNamespace(param_groups=[{"params": self._hosted.weights}])
        self._scaler.unscale_(optimizer)
        self._scaler.update()
        before = self._scale
        self._scale = self._scaler.get_scale()
        return self._scale >= before

    def _give_up(self, reason: str) -> None:
        device = self._hosted.device
        self.problem = f"this model {reason}, so {device} trains more slowly, in float32"
        log.warning("%s", self.problem)
