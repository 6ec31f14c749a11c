"""Decides whether a whole model or a stage trains with bfloat16 products on a CPU."""

from __future__ import annotations

import logging

from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.hosting.device import cpu_has_bfloat16
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.speedups import has_room_for, suits_cpu_bfloat16

log = logging.getLogger(__name__)


def choose_cpu_bfloat16(
    run: RunSpec, hosted: HostedModule, spare_bytes: int | None, *, staged: bool
) -> bool:
    """Return whether such products are faster here, and log it if so.

    Args:
      spare_bytes: host memory for activations, if known. It must also hold autocast's copy of the weights.
    """
    copy_bytes = 2 * hosted.flat.numel()
    has_room = has_room_for(copy_bytes, spare_bytes)
    is_capable = hosted.device.type == "cpu" and cpu_has_bfloat16()
    is_faster = is_capable and has_room and suits_cpu_bfloat16(run, staged=staged)
    if is_faster:
        log.info("training with bfloat16 products (`murmura run --no-cpu-bfloat16` does not)")
    return is_faster
