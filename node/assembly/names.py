"""The names that people gave their machines: ours is told, others' are learned, so that a status says who is here.

They have a directory key of their own: members of earlier versions refuse a member record that says more than they know.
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
    """The service that keeps `Node.names`."""

    name = "names"

    def __init__(self, node: Node) -> None:
        self._node = node

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Tell and learn, until cancelled."""
        task_status.started()
        node, pause_s = self._node, LOOK_FIRST_S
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
        """The name stays for a while: others may still speak of us."""

    def status(self) -> dict[str, Any]:
        return {"known": len(self._node.names)}

    @property
    def _key(self) -> str:
        return f"{self._node.membership.run_id}/names"
