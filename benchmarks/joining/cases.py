"""The jobs, and the friends who join them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Friends:
    at: float
    """The share of the steps after which they join."""
    count: int = 1
    slower: int = 1
    narrower: int = 1
    """Factors on their time per step, and on their link's time per byte."""
    away: tuple[float, float] | None = None
    """The shares of the steps at which they stop, and return."""


FRIENDS: Final = {
    "equal": Friends(0.0),
    "equal-30": Friends(0.3),
    "equal-80": Friends(0.8),
    "slow": Friends(0.0, slower=8),
    "slow-30": Friends(0.3, slower=8),
    "thin": Friends(0.0, narrower=8),
    "thin-30": Friends(0.3, narrower=8),
    "away": Friends(0.0, away=(0.3, 0.6)),
    "six-30": Friends(0.3, count=6),
}


@dataclass(frozen=True, slots=True)
class Job:
    """A `murmura train` command whose small model stands for a real one."""

    options: str
    steps: int
    layer_s: float
    """For one layer and one sequence."""
    parameters: float
    """Those that the real job trains."""
    stand_in: float
    """Those that the small model trains."""
    model: str = "base"
    hosts: int = 1
    batch: int = 4
    context: int = 32
    friends: tuple[str, ...] = tuple(FRIENDS)

    @property
    def scale(self) -> float:
        return self.parameters / self.stand_in


_ADAPTERS: Final = "--lora 64"
_WEIGHTS: Final = "--all-weights"
JOBS: Final = {
    # A 0.5B model at rank 16, for 15 minutes.
    "adapters": Job(_ADAPTERS, 240, 0.31, 8.8e6, 565e3),
    "gossip": Job(f"{_ADAPTERS} --mode gossip", 240, 0.31, 8.8e6, 565e3),
    # SmolLM2-135M, for 15 minutes, and for as long as ten downloads of its weights take.
    "weights": Job(_WEIGHTS, 120, 0.62, 135e6, 830e3),
    "weights-long": Job(_WEIGHTS, 240, 0.75, 135e6, 830e3, friends=("equal-30",)),
    # An 8B model at rank 16.
    "pipeline": Job(f"{_ADAPTERS} --stages 3", 48, 0.6, 42e6, 565e3, hosts=3, batch=8, context=64),
    # A mixture of 135M parameters, for 15 minutes.
    "moe": Job("--mode moe", 120, 0.62, 135e6, 830e3, model="mixture"),
}
