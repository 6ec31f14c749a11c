"""The helper: a node of any mode that neither hosts nor trains, and does not load torch.

Like every node, it serves invites and the run file, relays, and assists hole punching. If it
created the run, it lets the first hosting node initialize it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from murmura.node.errors import ControlError
from murmura.node.machine.host.files import Writer, write_atomically
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.machine.machine import Machine
from murmura.node.services import ServiceGroup
from murmura.node.stored.run.membership import Membership
from murmura.protocols.ids import PeerID
from murmura.protocols.member.helping import (
    BEGIN_SERVICE,
    Beginning,
    BeginReply,
    BeginRequest,
    begin_reply_untrusted,
)
from murmura.protocols.status.mode import ProgressStatus
from murmura.protocols.wire.formats import Format, plain
from murmura.protocols.wire.ports import Host
from murmura.swarm.mode import Progress
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming
from murmura.swarm.runtime.calls.endpoints import TINY
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.public_rpcs import BRIEF, STATUS

log = logging.getLogger(__name__)

LOOK_WAITING_S: Final = 2.0
LOOK_EVERY_S: Final = 15.0
ASKED_MAX: Final = 8
BEGIN: Final = Rpc(
    BEGIN_SERVICE, plain(BeginRequest), Format(begin_reply_untrusted), timeout_s=5.0, limits=TINY
)
JOINED_S: Final = 10.0
"""Time for a node that already knows its run to find a peer to ask."""


class Helper:
    """Replaces the training service on a helper, under the same name."""

    task_seconds = 0.0

    def __init__(
        self, machine: Machine, membership: Membership, caller: Caller, writer: Writer
    ) -> None:
        self._machine = machine
        self._writer = writer
        self._membership = membership
        self._caller = caller
        self.name = membership.run.mode
        self._step: int | None = None
        # A founder that was stopped before the run started is no longer `first`, but remembers founding it.
        founded = machine.config.run and not membership.named and not self._begun.exists()
        self.beginning = Beginning(begun=not (membership.first or founded))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Track the run's progress until cancelled."""
        if self._membership.first:
            self._begun.unlink(missing_ok=True)
        task_status.started()
        self._machine.lifecycle.has_state(
            self._membership.run.mode, "helper: neither hosts nor trains"
        )
        while True:
            waited = not self.beginning.begun
            peers = await self._machine.host.peers()
            async with trio.open_nursery() as nursery:
                for peer in self._machine.rng.sample(list(peers), min(ASKED_MAX, len(peers))):
                    nursery.start_soon(self._look, peer)
            if waited and self.beginning.begun:
                log.info("the run has started", extra=DISPLAY)
                self._writer(partial(write_atomically, self._begun, b""))
            await trio.sleep(LOOK_EVERY_S if self.beginning.begun else LOOK_WAITING_S)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> ProgressStatus:
        return self.progress().status()

    def progress(self) -> Progress:
        waits = None if self.beginning.begun else "a hosting node to start the run"
        return Progress(role="helps", step=self._step, waiting_for=waits, resting=True)

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        raise ControlError(
            "not-now", "this node is a helper and holds no model", "use a node that hosts or trains"
        )

    @property
    def _begun(self) -> Path:
        """Exists once the run has started, so that it is never initialized twice."""
        return self._membership.folder / "begun"

    async def _look(self, peer: PeerID) -> None:
        with suppress(*CALL_FAILURES):
            status = await STATUS.ask(self._caller, peer, BRIEF)
            if status.run != self._membership.run_id:
                return
            self._step = max(filter(None, (self._step, status.step)), default=None)
            self.beginning.heard(peer, trio.current_time(), in_run=bool(status.in_run))


@BEGIN.handler
async def answer_begin(
    services: ServiceGroup, incoming: Incoming, request: BeginRequest
) -> BeginReply:
    """Tell the caller whether to initialize the run. Only the helper that created it agrees."""
    helper = services.find(Helper)
    begin = helper is not None and helper.beginning.ask(incoming.peer, trio.current_time())
    return BeginReply(begin=begin)


async def is_to_begin(host: Host, caller: Caller) -> bool:
    """Ask the connected peers whether this node should initialize the run."""
    until_s = trio.current_time() + JOINED_S
    while not (peers := await host.peers()) and trio.current_time() < until_s:  # noqa: ASYNC110 - polls
        await trio.sleep(0.1)
    replies = await BEGIN.ask_all(caller, peers[:ASKED_MAX], BeginRequest())
    return any(reply.begin for reply in replies.values())
