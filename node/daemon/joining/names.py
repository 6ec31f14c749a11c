"""Publishes this node's display name and collects those of other peers, for the status.

Names have their own DHT key, because earlier releases reject member records with unknown fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import trio

from murmura.node.machine.machine import Machine
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.member.names import name_bytes, name_problem, name_untrusted
from murmura.protocols.status.services import KnownSection
from murmura.swarm.runtime.waiting import GrowingPause

LOOK_FIRST_S: Final = 5.0
LOOK_EVERY_S: Final = 120.0
LIFETIME_S: Final = 600.0
NAMES_MAX: Final = 1024


class Names:
    """Service that maintains the display names that peers have announced."""

    name = "names"

    def __init__(self, machine: Machine, run: RunID) -> None:
        self._machine = machine
        self._key = f"{run}/names"
        self.known: dict[PeerID, str] = {}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Publish and collect names until cancelled."""
        machine = self._machine
        task_status.started()
        pause = GrowingPause(first_s=LOOK_FIRST_S, longest_s=LOOK_EVERY_S)
        if machine.config.name:
            await machine.directory.announce(self._key, name_bytes(machine.config.name), LIFETIME_S)
        while True:
            records = await machine.directory.look_up(self._key)
            self.learn({record.peer: name_untrusted(record.value) for record in records})
            await trio.sleep(pause.seconds * machine.rng.uniform(0.8, 1.2))
            pause.double()

    async def drain(self, deadline_s: float) -> None:
        """Leave the name published for a while, since peers may still refer to this node."""

    def status(self) -> KnownSection:
        return {"known": len(self.known)}

    def learn(self, names: Mapping[PeerID, str]) -> None:
        """Keep the valid ones of the names that peers have given themselves."""
        valid = {peer: name for peer, name in names.items() if name and not name_problem(name)}
        self.known = dict(list((self.known | valid).items())[-NAMES_MAX:])

    def name_of(self, peer: PeerID) -> str:
        return self.known.get(peer, peer.short)
