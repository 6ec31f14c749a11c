"""Publishes this node's display name and collects those of other peers, for the status.

Names have their own DHT key, because earlier releases reject member records with unknown fields.
"""

from __future__ import annotations

from typing import Any, Final

import trio

from murmura.node.assembly.node import Node
from murmura.protocols.names import name_bytes, name_untrusted

LOOK_FIRST_S: Final = 5.0
LOOK_EVERY_S: Final = 120.0
LIFETIME_S: Final = 600.0
NAMES_MAX: Final = 1024


class Names:
    """Service that maintains `Node.names`."""

    name = "names"

    def __init__(self, node: Node) -> None:
        self._node = node

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Publish and collect names until cancelled."""
        task_status.started()
        node = self._node
        pause_s = LOOK_FIRST_S
        if node.config.name:
            await node.directory.announce(self._key, name_bytes(node.config.name), LIFETIME_S)
        while True:
            records = await node.directory.look_up(self._key)
            found = {record.peer: name_untrusted(record.value) for record in records}
            known = node.names | {peer: name for peer, name in found.items() if name}
            node.names = dict(list(known.items())[-NAMES_MAX:])
            await trio.sleep(pause_s * node.rng.uniform(0.8, 1.2))
            pause_s = min(LOOK_EVERY_S, 2 * pause_s)

    async def drain(self, deadline_s: float) -> None:
        """Leave the name published for a while, since peers may still refer to this node."""

    def status(self) -> dict[str, Any]:
        return {"known": len(self._node.names)}

    @property
    def _key(self) -> str:
        return f"{self._node.membership.run_id}/names"
