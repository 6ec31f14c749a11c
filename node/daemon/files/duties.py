"""What members need from a node that has no model, because it is paused or a helper.

A training node does the same as part of its training. Invites, relaying, bans, amendments and
contributions never depend on training; see `node.daemon.assembly.parts`.
"""

from __future__ import annotations

import trio

from murmura.node.daemon.files.sharing import share_files
from murmura.node.daemon.files.transfers import Transfers
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.protocols.status.services import DutiesSection


class Duties:
    """Service that ends when `until` is set. Requires a known run, and must not load torch."""

    name = "duties"

    def __init__(self, transfers: Transfers, *, until: trio.Event | None = None) -> None:
        self._transfers = transfers
        self._until = trio.Event() if until is None else until

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        transfers = self._transfers
        task_status.started()
        if self._until.is_set():
            return
        run = with_model_folder(
            transfers.membership.run, transfers.config.model, transfers.membership.folder
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(share_files, transfers, run)
            await self._until.wait()
            nursery.cancel_scope.cancel()

    async def drain(self, deadline_s: float) -> None:
        """Files are served until the node has left."""

    def status(self) -> DutiesSection:
        return {"served_bytes": self._transfers.given.bytes_given}
