"""A node's choice of faster arithmetic. It changes rounding, so it is no part of a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from murmura.protocols.run import RunSpec

BFLOAT16_CPU_FLAGS: Final = frozenset({"avx512_bf16", "amx_bf16"})
_BFLOAT16_WIDTH_MIN: Final = 512
"""In narrower models, a CPU's conversions take much of the time that its products save."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Speedups:
    """What training may use. A whole model's `Acceleration` or a stage decides where it pays."""

    fused: bool = False
    cpu_bfloat16: bool = False
    float16: bool = False
    compile: bool = False


NO_SPEEDUPS: Final = Speedups()


def has_room_for(size_bytes: int, spare_bytes: int | None) -> bool:
    """Tell whether a speedup fits in half of the memory for activations, or that is unknown."""
    return spare_bytes is None or spare_bytes >= 2 * size_bytes


def suits_cpu_bfloat16(run: RunSpec, *, staged: bool) -> bool:
    """Tell whether a run trains in bfloat16 on a CPU with instructions for it.

    Stages are checked by recomputation, so they keep float32 where rounding is amplified: in a loss
    that compares two models, and in a mixture, where it sends tokens to other experts.
    """
    model = run.model.transformer
    is_wide = model is not None and model.width >= _BFLOAT16_WIDTH_MIN
    must_be_exact = run.security.verify or run.is_zeroth_order
    amplifies_rounding = run.objective.has_reference or run.model.mixture is not None
    return is_wide and not must_be_exact and not (staged and amplifies_rounding)
