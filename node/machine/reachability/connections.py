"""Detects and replaces dead connections, e.g. after an IP change, a switch to Wi-Fi or VPN, or sleep.

Such connections drop packets silently, and p2pd takes 30 s or more to notice.
"""

from __future__ import annotations

import logging
import socket
from contextlib import suppress
from typing import Final

import trio

from murmura.node.machine.machine import Machine
from murmura.protocols.ids import PeerID
from murmura.protocols.status.services import ConnectionsSection
from murmura.protocols.wire.ports import PeerUnreachableError
from murmura.swarm.runtime.system.calls import slept_s

log = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 2.0
"""Interval between checks of this machine's addresses, which send no traffic."""
PING_EVERY_S: Final = 8.0
PINGED: Final = 2
"""Peers pinged per check. A single lost peer is detected by the services that use it."""
PING_S: Final = 4.0
"""Ping timeout. The peer's p2pd responds however busy its node is."""
LAST_PING_S: Final = 8.0
"""Timeout of the last ping before disconnecting; it may queue behind megabytes of uploads."""
SLEPT_S: Final = 5.0
_FAR_AWAY: Final = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))
"""Unassigned addresses, used to ask the kernel which source address it would choose."""


class Connections:
    name = "connections"

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._replaced = 0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Check addresses and ping peers until cancelled."""
        task_status.started()
        here = own_addresses()
        asleep_s = slept_s()
        checked_s = trio.current_time()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            now = own_addresses()
            now_asleep_s = slept_s()
            if now != here:
                log.info("this machine's addresses changed: %s", ", ".join(now) or "none")
            elif now_asleep_s - asleep_s > SLEPT_S:
                log.info("this machine slept: seconds=%.0f", now_asleep_s - asleep_s)
            elif trio.current_time() - max(checked_s, self._machine.rates.heard_s) < PING_EVERY_S:
                continue
            elif await self._some_answer():
                checked_s = trio.current_time()
                continue
            await self.replace_dead()
            here = now
            asleep_s = now_asleep_s
            checked_s = trio.current_time()

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> ConnectionsSection:
        return {"replaced": self._replaced}

    async def replace_dead(self) -> None:
        """Disconnect unresponsive peers, redial all known ones, and announce our new addresses."""
        machine = self._machine
        silent: list[PeerID] = []
        async with trio.open_nursery() as nursery:
            for peer in (*await machine.host.peers(), *machine.relay_callers):
                nursery.start_soon(self._ping, peer, LAST_PING_S, silent)
        for peer in silent:
            with suppress(PeerUnreachableError):
                await machine.host.disconnect(peer)
        if silent:
            log.info("reopening dead connections: peers=%d", len(silent))
            self._replaced += len(silent)
            machine.lifecycle.redial.set()
        machine.duplicate.look()  # which announces our addresses, too

    async def _some_answer(self) -> bool:
        """Ping some directly connected peers. Without any, there is nothing to replace."""
        direct = sorted(await self._machine.network.direct_peers())
        asked = self._machine.rng.sample(direct, min(PINGED, len(direct)))
        silent: list[PeerID] = []
        async with trio.open_nursery() as nursery:
            for peer in asked:
                nursery.start_soon(self._ping, peer, PING_S, silent)
        return len(silent) < len(asked) or not asked

    async def _ping(self, peer: PeerID, seconds: float, silent: list[PeerID]) -> None:
        if not await self._machine.network.ping(peer, seconds):
            silent.append(peer)


def own_addresses() -> tuple[str, ...]:
    """Return this machine's source addresses for internet traffic."""
    found = []
    for family, far_away in _FAR_AWAY:
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((far_away, 9))
            found.append(str(probe.getsockname()[0]))
    return tuple(found)
