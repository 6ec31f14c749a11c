"""The parts of a new run file that differ when each member brings its own data."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

EXPERT_RANK: Final = 16
_USUAL_MEMBERS: Final = 3
_MOMENTUM: Final = 0.8
"""For a large group that trains from scratch. Measured only with three members."""
_TUNING_RATE_MAX: Final = 1.5
"""Averaging shrinks N unrelated updates by sqrt(N), which a fine-tuning run's outer learning rate
compensates for. At 2, the updates that all members share would oscillate.
"""
_ROUNDS: Final = 120
_LOCAL_STEPS_MIN: Final = 4
_LOCAL_STEPS_MAX: Final = 30
"""Models drift apart faster on different data, so short runs average often."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnData:
    """The options of `murmura new --own-data` and `--experts`."""

    mode: str = "collective"
    members: int = 0
    """Training waits for this many; 0 if unknown."""
    fedprox: float = 0.0

    def advice(self, *, pretrained: bool) -> Iterator[str]:
        """Yield what the founder should know about this way of training together."""
        if self.mode == "routed":
            yield (
                "Experts suit members with different subjects. On alike data, averaging is better:"
                " `murmura new PATH --own-data`"
            )
            return
        if not self.members:
            yield "Training starts at once (`murmura new PATH --own-data --members N` waits for others)"
        if pretrained:
            yield (
                "Averaging suits members with alike data. If their subjects differ, or they are not"
                " online together, prefer `murmura new PATH --model MODEL --experts`"
            )

    def mode_table(self, steps: int, seconds: float, codec: str, *, pretrained: bool) -> str:
        """Return the mode's table for a run that takes about this long."""
        if self.mode == "routed":
            return "[routed]\nexperts_max = 64      # the most that a node stores\n"
        local_steps = min(_LOCAL_STEPS_MAX, max(_LOCAL_STEPS_MIN, steps // _ROUNDS))
        step_s = seconds / steps
        members = max(1, self.members)
        if self.mode == "gossip":
            return f"""\
[gossip]
neighbours_to_start = {members - 1}
degree = {max(8, members - 1)}
batches = {local_steps}           # steps between exchanges
batch_every_s = {min(3600.0, step_s):.2g}   # keeps members with little data from finishing early
own_share = {1 / max(2, self.members or _USUAL_MEMBERS):.2f}
independent_averages = 0
correct = false       # all members start from the same weights
variance_factor = 0   # honest models differ when their data does
"""
        expected = self.members or _USUAL_MEMBERS
        rate = min(_TUNING_RATE_MAX, round(math.sqrt(expected), 2)) if pretrained else 1.0
        momentum = 0.0 if pretrained else _MOMENTUM * (1 - 1 / expected)
        wait_s = min(600, max(20, round(4 * local_steps * step_s)))
        return f"""\
[collective]
peers_to_start = {members}
local_steps = {local_steps}       # steps between averaging rounds
outer_rate = {rate}
outer_momentum = {momentum:.2f}
early_share = 1.0     # slow members finish their steps: nobody else has their data
gather_floor_s = {wait_s}   # how long a round waits for them
gather_ceiling_s = {3 * wait_s}
{codec}
"""
