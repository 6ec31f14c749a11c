"""Does a mode's work that needs no model while the mode itself is not running. Torch-free."""

from __future__ import annotations

from collections.abc import Mapping

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.swarm.mode import Duty, Publishing
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.resources import Resources


class DutyService:
    """Runs during a pause, and while training waits for its files."""

    name = "holding"

    def __init__(self, participation: Participation, duty: Duty) -> None:
        self._participation = participation
        self.duty = duty
        self.endpoints = participation.phase_endpoints(duty.limits)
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
        nice = self._participation.machine.config.nice
        caller = self._participation.phase_caller(self.duty.limits)
        try:
            async with (
                ComputeThread(self.name, nice=nice) as thread,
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

    def status(self) -> Mapping[str, object]:
        return self.duty.detail()
