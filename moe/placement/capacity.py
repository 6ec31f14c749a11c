"""How many experts this node offers to host."""

from __future__ import annotations

from typing import Final

from murmura.moe.planning.forecast import expert_parameters, experts_within, forecast
from murmura.moe.trunk.measure import experts_in_a_second, rows_per_s
from murmura.protocols.moe.settings import MoeSpec, sizes_of
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.links import RELAYED_FACTOR
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.device import free_bytes
from murmura.swarm.runtime.system.readings import total_memory_bytes

_MEMORY_SHARE: Final = 0.25
_MEASURED_S: Final = 0.2
_COPIES: Final = 6
"""Vectors of an expert's size in memory: parameters, two of the optimizer, gradient, scratch, snapshot."""


async def find_capacity(context: RunContext, compute: ComputeThread, device: str) -> int:
    run = context.run
    if stated := run.settings(MoeSpec).experts_per_node:
        return stated
    if run.model.has_tokenizer:  # every expert is needed, so speed sets no limit
        left = 2 * compute.spare_bytes  # which is half of what the program and the trunk leave
        if device != "cpu":
            left = await compute.run_own(free_bytes, device) - forecast(run)[0].device_bytes
        return experts_within(run, left)
    measured = await compute.run_own(rows_per_s, run, _MEASURED_S, device)
    if context.is_relayed(context.me):
        measured /= RELAYED_FACTOR
    fitting = int(_MEMORY_SHARE * total_memory_bytes() / (expert_bytes_max(run) * _COPIES))
    return min(max(1, fitting), experts_in_a_second(run, measured))


def expert_bytes_max(run: RunSpec) -> int:
    """Return a bound on the size of an expert's parameters, in any data type."""
    return 8 * expert_parameters(sizes_of(run), run.settings(MoeSpec))
