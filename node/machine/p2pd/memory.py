"""The limit on p2pd's memory. p2pd has none of its own, and any peer can make it allocate.

The daemon polls the process, because no kernel limit is portable: Go reserves far more address
space than it uses, macOS does not enforce RLIMIT_AS, and few nodes may create a cgroup.
"""

from __future__ import annotations

from typing import Final

import trio

from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.container import memory_limit_bytes
from murmura.swarm.runtime.system.readings import resident_bytes_of, total_memory_bytes

DEFAULT_BYTES_MAX: Final = 1 << 30
"""Room for dozens of stalled TCP streams, each of which may buffer 16 MiB."""
_DEFAULT_BYTES_MIN: Final = 256 << 20
_POLL_S: Final = 0.5


def transport_limit_bytes(config: NodeConfig) -> int:
    """Return the configured limit, or else a quarter of the node's memory, within bounds."""
    if config.transport_memory_max_mb is not None:
        return config.transport_memory_max_mb << 20
    limits = (total_memory_bytes(), memory_limit_bytes(), (config.memory_max_mb or 0) << 20)
    return max(_DEFAULT_BYTES_MIN, min(DEFAULT_BYTES_MAX, min(filter(None, limits)) // 4))


def collector_environment(limit_bytes: int) -> dict[str, str]:
    """Make Go collect its garbage before that alone would exceed the limit."""
    return {"GOMEMLIMIT": str(limit_bytes * 3 // 4)}


async def wait_until_above(pid: int, limit_bytes: int) -> int:
    """Return a process's resident bytes once they exceed the limit."""
    while True:
        await trio.sleep(_POLL_S)
        if (used_bytes := resident_bytes_of(pid)) > limit_bytes:
            return used_bytes
