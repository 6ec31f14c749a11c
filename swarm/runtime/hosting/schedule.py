"""Learning rate schedule and weight decay selection. Torch-free, for use by status and tests."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from murmura.protocols.run.optimizer import ScheduleSpec


def exact_cos(angle: float) -> float:
    """Return the cosine on [0, pi], with the same bits on every machine, unlike `math.cos`."""
    value = 1.0
    for order in range(30, 0, -2):
        value = 1.0 - value * angle * angle / (order * (order - 1))
    return max(-1.0, value)


def learning_rate(
    spec: ScheduleSpec, *, step: float, steps: int, cos: Callable[[float], float] = math.cos
) -> float:
    """Return the rate of one step: linear warm-up, then a decay from `lr` down to `lr_min`.

    Args:
      step: counted from 0; past the end the rate stays at `lr_min`.
      steps: in the whole run.
    """
    if step < spec.warmup_steps:
        return spec.lr * min(step + 1, spec.warmup_steps) / spec.warmup_steps
    progress = (step - spec.warmup_steps) / max(1, steps - spec.warmup_steps)
    if spec.schedule == "wsd":
        left = max(0.0, min(1.0, (1.0 - progress) / spec.decay_share))
        return spec.lr_min + (spec.lr - spec.lr_min) * left
    return spec.lr_min + (spec.lr - spec.lr_min) * 0.5 * (1.0 + cos(math.pi * min(1.0, progress)))


def is_decayed(name: str, shape: Sequence[int]) -> bool:
    """Return whether weight decay applies: to matrices, but not to norms, biases or embeddings."""
    return len(shape) >= 2 and not name.startswith("embedding.")
