"""The benchmark's arithmetic. docs/results.md describes the method."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np

from benchmarks.scaling.baseline import length_to_reach

LENGTHS: Final = (0.25, 0.5, 1.0)
"""The lone machine's runs, as shares of the group's total steps."""
_LINK_BYTES_S: Final = 20e6 / 8


def transfer_seconds(member: Mapping[str, Any]) -> float:
    """Return the time of the busier direction of a member's link."""
    return float(max(member["sent_bytes"], member["received_bytes"]) / _LINK_BYTES_S)


def group_seconds(members: Sequence[Mapping[str, Any]]) -> float:
    """Return the slowest member's time, if no transfer overlaps with computation."""
    return float(max(member["cpu_seconds"] + transfer_seconds(member) for member in members))


def speedup(
    reward: float, seconds: float, lone_rewards: Sequence[float], lone_seconds: Sequence[float]
) -> dict[str, float | None]:
    """Compare the group's time with the time at which the lone machine first has its reward.

    Outside the lone machine's rewards, there is only a bound: nothing is extrapolated.
    """
    if reward <= lone_rewards[0]:
        return {"speedup": None, "speedup_at_most": round(lone_seconds[0] / seconds, 2)}
    if reward > max(lone_rewards):
        return {"speedup": None, "speedup_at_least": round(lone_seconds[-1] / seconds, 2)}
    losses = {length: -each for length, each in zip(LENGTHS, lone_rewards, strict=True)}
    length = length_to_reach(-reward, losses.__getitem__, start=LENGTHS[0])
    return {"speedup": round(float(np.interp(length, LENGTHS, lone_seconds)) / seconds, 2)}
