"""A node's choice of faster arithmetic. It changes rounding, so it is no part of a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Speedups:
    """What training may use. `swarm.training.learner.acceleration` decides where it pays."""

    fused: bool = False
    cpu_bfloat16: bool = False
    float16: bool = False
    compile: bool = False


NO_SPEEDUPS: Final = Speedups()
