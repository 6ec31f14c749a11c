"""Monitors the wall clock: detects jumps, and periodically compares it with the peers' clocks."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any, Final

import trio

from murmura.node.machine.machine import Machine
from murmura.protocols.ids import PeerID
from murmura.protocols.run.public import PublicStatus
from murmura.swarm.calls import CALL_FAILURES, Caller
from murmura.swarm.public_rpcs import BRIEF, STATUS

log = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 5.0
"""Interval between checks of the two local clocks. After a jump, peers may reject our records."""
COMPARE_EVERY_S: Final = 120.0
COMPARE_SOON_S: Final = 10.0
"""The comparison interval while our clock seems wrong, so that a fix shows quickly."""
COMPARED_MAX: Final = 4
"""Peers queried per comparison."""
ASK_S: Final = 10.0


async def compare_clocks(machine: Machine, caller: Caller, peer: PeerID) -> PublicStatus:
    """Request a peer's status and record its clock. Raises one of CALL_FAILURES."""
    sent_s = machine.clock.unix_s()
    status = await STATUS.ask(caller, peer, BRIEF, timeout_s=ASK_S)
    if status.time_s is not None:
        machine.skew.observe(
            peer,
            sent_unix_s=sent_s,
            answered_unix_s=machine.clock.unix_s(),
            their_unix_s=status.time_s,
        )
    return status


class Timekeeping:
    name = "clock"

    def __init__(self, machine: Machine, caller: Caller) -> None:
        self._machine = machine
        self._caller = caller
        self._compare_now = trio.Event()
        self._times_set = 0
        self._last_set_by_s: float | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Check and compare clocks until cancelled."""
        task_status.started()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._compare_regularly)
            while True:
                self._look()
                await trio.sleep(LOOK_EVERY_S)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> dict[str, Any]:
        """Report how often the wall clock has jumped since the node started."""
        return {"times_set": self._times_set, "last_set_by_seconds": self._last_set_by_s}

    def _look(self) -> None:
        machine = self._machine
        set_by_s = machine.clock.look()
        if set_by_s is None:
            return
        self._times_set += 1
        self._last_set_by_s = round(set_by_s, 1)
        log.warning("this machine's clock was set: by_s=%+.1f", set_by_s)
        machine.skew.forget()
        machine.network.clock_set()
        machine.duplicate.look()  # our DHT record has a start time from the old clock
        self._compare_now.set()

    async def _compare_regularly(self) -> None:
        machine = self._machine
        while True:
            pause_s = COMPARE_EVERY_S if machine.skew.problem is None else COMPARE_SOON_S
            with trio.move_on_after(pause_s * machine.rng.uniform(0.8, 1.2)):
                await self._compare_now.wait()
            self._compare_now = trio.Event()
            connected = list(await machine.host.peers())
            async with trio.open_nursery() as nursery:
                for peer in machine.rng.sample(connected, min(COMPARED_MAX, len(connected))):
                    nursery.start_soon(self._compare, peer)

    async def _compare(self, peer: PeerID) -> None:
        with suppress(*CALL_FAILURES):  # a light client answers nothing
            await compare_clocks(self._machine, self._caller, peer)
