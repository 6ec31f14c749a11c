"""Does a mode's work that needs no model while the mode itself is not running. Torch-free."""

from __future__ import annotations

from typing import Any

import trio

from murmura.node.assembly.node import Node
from murmura.protocols.frames import Limits
from murmura.protocols.replies import Hello
from murmura.swarm.calls import Caller
from murmura.swarm.calls.endpoints import Endpoints
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.mode import Duty, Publishing
from murmura.swarm.resources import Resources


class DutyService:
    """Runs during a pause, and while training waits for its files."""

    name = "holding"

    def __init__(self, node: Node, duty: Duty) -> None:
        self._node = node
        self.duty = duty
        self.endpoints = endpoints_of(node, duty.limits)
        """The mode takes these over, with the streams that members have open."""
        self._relieved = trio.Event()
        self._running = trio.Lock()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with self._running, trio.open_nursery() as nursery:
            if not self._relieved.is_set():
                await nursery.start(self._work)
            task_status.started()
            await self._relieved.wait()
            nursery.cancel_scope.cancel()

    async def _work(self, *, task_status: trio.TaskStatus[None]) -> None:
        node = self._node
        caller = Caller(
            node.host,
            hello=Hello(run=node.run.phase_id),
            limits=self.duty.limits,
            run_key=node.membership.run_key,
            guard=node.guard,
            rates=node.rates,
            call_pauses=node.call_pauses,
        )
        try:
            async with (
                ComputeThread(self.name, nice=node.config.nice) as thread,
                trio.open_nursery() as nursery,
            ):
                await nursery.start(caller.run)
                await nursery.start(self.duty.run, Resources(caller, thread, thread))
                await self.endpoints.open(self.duty.wire())
                task_status.started()
        finally:
            self.endpoints.close()

    async def relieve(self) -> None:
        """End this service, and wait until it has stopped writing."""
        self._relieved.set()
        async with self._running:
            pass

    async def drain(self, deadline_s: float) -> None:
        await self.duty.drain(deadline_s)

    def publishing(self) -> Publishing | None:
        return self.duty if isinstance(self.duty, Publishing) else None

    def status(self) -> dict[str, Any]:
        return self.duty.detail()


def duty_of(node: Node) -> DutyService | None:
    services = (member.service for member in node.services.members)
    return next((service for service in services if isinstance(service, DutyService)), None)


def endpoints_of(node: Node, limits: Limits) -> Endpoints:
    return Endpoints(
        node.host,
        node.run.phase_id,
        run_key=node.membership.run_key,
        guard=node.guard,
        rates=node.rates,
        limits=limits,
    )
