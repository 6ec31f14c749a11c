"""A stage's throughput on this node. It is measured on real work, so it reflects other load on the machine."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

Pass: TypeAlias = Literal["forward", "backward", "loss"]

_LAST: Final = 16
"""The approximate number of microbatches averaged. The first ones are slower, because memory is allocated and code is loaded."""


class PassTimes:
    """Seconds per microbatch in each direction, as running means. Written by the compute thread, read anywhere."""

    __slots__ = ("_seconds", "_seen")

    def __init__(self) -> None:
        self._seconds: dict[Pass, float] = {}
        self._seen: dict[Pass, int] = {}

    def took(self, kind: Pass, seconds: float, microbatches: int) -> None:
        """Record the duration of one batched call."""
        seen = self._seen.get(kind, 0)
        share = min(1.0, max(1 / _LAST, 1 / (1 + seen / microbatches)))
        each = seconds / microbatches
        before = self._seconds.get(kind, 0.0)
        self._seconds[kind] = before + share * (each - before)
        self._seen[kind] = min(seen + microbatches, 1 << 20)

    @property
    def microbatches_per_second(self) -> float:
        """The throughput of forward and backward passes together; 0 until enough microbatches are measured."""
        needed: tuple[Pass, ...] = ("loss",) if "loss" in self._seen else ("forward", "backward")
        if any(self._seen.get(kind, 0) < _LAST for kind in needed):
            return 0.0
        seconds = sum(self._seconds[kind] for kind in needed)
        return 1 / seconds if seconds > 0 else 0.0
