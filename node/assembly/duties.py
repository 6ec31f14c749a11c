"""What members need from a node that has no model, because it is paused or a helper.

A training node does the same as part of its training. Invites, relaying, bans, amendments and
contributions never depend on training; see `node.assembly.daemon`.
"""

from __future__ import annotations

from typing import Any

import trio

from murmura.node.assembly.node import Node
from murmura.node.assembly.sharing import share_files
from murmura.node.run.file_places import with_model_folder


class Duties:
    """Service that ends when `until` is set. Requires a known run, and must not load torch."""

    name = "duties"

    def __init__(self, node: Node, *, until: trio.Event | None = None) -> None:
        self._node = node
        self._until = trio.Event() if until is None else until

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        if self._until.is_set():
            return
        node = self._node
        run = with_model_folder(node.run, node.config.model, node.membership.folder)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(share_files, node, run)
            await self._until.wait()
            nursery.cancel_scope.cancel()

    async def drain(self, deadline_s: float) -> None:
        """Files are served until the node has left."""

    def status(self) -> dict[str, Any]:
        return {"served_bytes": self._node.given.bytes_given}
