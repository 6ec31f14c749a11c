"""Detects jumps of the wall clock, compares it with the peers', and stays visible if they differ."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

import trio

from murmura.node.machine.machine import Machine
from murmura.protocols.ids import PeerID
from murmura.protocols.network.direct_records import SEND_EVERY_S, SERVICE, OwnRecords, own_records
from murmura.protocols.run.public import PublicStatus
from murmura.protocols.status.services import ClockSection
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.public_rpcs import BRIEF, STATUS

log = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 5.0
"""Interval between checks of the two local clocks. After a jump, peers may reject our records."""
COMPARE_EVERY_S: Final = 120.0
COMPARE_SOON_S: Final = 10.0
"""The comparison interval while a clock seems wrong, so that a fix shows quickly."""
COMPARED_MAX: Final = 4
"""Peers queried per comparison, besides those whose clocks seem to differ."""
ASK_S: Final = 10.0
RECORDS: Final = Rpc(SERVICE, plain(OwnRecords), EMPTY, timeout_s=ASK_S)
_PAUSE_MIN_S: Final = 0.25
"""Between two rounds of calls, however often peers give cause for one."""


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
        if peer in machine.skew.differing:
            machine.direct_directory.send_now.set()
    return status


class Timekeeping:
    name = "clock"

    def __init__(self, machine: Machine, caller: Caller, endpoints: Endpoints) -> None:
        self._machine = machine
        self._caller = caller
        self._endpoints = endpoints
        self._directory = machine.direct_directory
        self._sending: set[PeerID] = set()
        self._compare_now = trio.Event()
        self._times_set = 0
        self._last_set_by_s: float | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Check and compare clocks until cancelled."""
        await self._endpoints.open(RECORDS.serve(self._receive))
        task_status.started()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._compare_regularly)
            nursery.start_soon(self._send_regularly, nursery)
            while True:
                self._look()
                await trio.sleep(LOOK_EVERY_S)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> ClockSection:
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
            pause_s = COMPARE_SOON_S if self._doubtful() else COMPARE_EVERY_S
            with trio.move_on_after(pause_s * machine.rng.uniform(0.8, 1.2)):
                await self._compare_now.wait()
            self._compare_now = trio.Event()
            connected = list(await machine.host.peers())
            machine.skew.forget_departed(connected)
            sampled = machine.rng.sample(connected, min(COMPARED_MAX, len(connected)))
            async with trio.open_nursery() as nursery:
                for peer in sorted(self._doubtful().intersection(connected).union(sampled)):
                    nursery.start_soon(self._compare, peer)
            await trio.sleep(_PAUSE_MIN_S)

    def _doubtful(self) -> set[PeerID]:
        """Return the peers whose clocks differ from ours, by our measurement or by theirs."""
        senders = self._directory.received.senders(self._machine.clock.unix_s())
        return self._machine.skew.differing | senders

    async def _compare(self, peer: PeerID) -> None:
        with suppress(*CALL_FAILURES):  # a light client answers nothing
            await compare_clocks(self._machine, self._caller, peer)

    # --- the records that the DHT refuses ---

    async def _send_regularly(self, nursery: trio.Nursery) -> None:
        skew = self._machine.skew
        while True:
            self._directory.send_now = due = trio.Event()
            if not skew.differing:
                await due.wait()
                continue
            connected = set(await self._machine.host.peers())
            # If our own clock is wrong, those that we have not compared need the records too.
            recipients = connected if skew.problem else connected & skew.differing
            message = own_records(self._directory.announced)
            for peer in sorted(recipients - self._sending):
                nursery.start_soon(self._send, peer, message)
            await trio.sleep(_PAUSE_MIN_S)
            with trio.move_on_after(SEND_EVERY_S):
                await due.wait()

    async def _send(self, peer: PeerID, message: OwnRecords) -> None:
        self._sending.add(peer)
        try:
            with suppress(*CALL_FAILURES):
                await RECORDS.ask(self._caller, peer, message)
        finally:
            self._sending.remove(peer)

    @RECORDS.handler
    async def _receive(self, incoming: Incoming, message: OwnRecords) -> None:
        now_s = self._machine.clock.unix_s()
        received = self._directory.received
        known = received.senders(now_s)
        received.receive(now_s, incoming.peer, message)
        if received.senders(now_s) != known:
            self._compare_now.set()
