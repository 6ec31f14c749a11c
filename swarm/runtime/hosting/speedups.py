"""A node's choice of faster arithmetic. It changes rounding, so it is no part of a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

BFLOAT16_CPU_FLAGS: Final = frozenset({"avx512_bf16", "amx_bf16"})
BFLOAT16_WIDTH_MIN: Final = 512
"""In narrower models, a CPU's conversions take much of the time that its products save."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Speedups:
    """What training may use. A whole model's `Acceleration` or a stage decides where it pays."""

    fused: bool = False
    cpu_bfloat16: bool = False
    float16: bool = False
    compile: bool = False


NO_SPEEDUPS: Final = Speedups()
