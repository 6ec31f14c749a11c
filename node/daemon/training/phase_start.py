"""Decides which member starts a phase. If two do, the mode reconciles them as after a partition."""

from __future__ import annotations

from typing import Final

import trio

from murmura.node.machine.machine import Machine
from murmura.node.modes import info_of
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.node.stored.run.membership import Membership
from murmura.protocols.network.records import run_key

_PATIENCE_S: Final = 30.0
_LOOK_S: Final = 0.5


async def begins_phase(machine: Machine, membership: Membership, checkpoints: Checkpoints) -> bool:
    """The author of a restart starts immediately. Others wait for a member, with a timeout."""
    run = membership.run
    assert membership.original is not None
    if not machine.config.host or await checkpoints.scan():
        return False
    if run.continues and info_of(run.mode).stages(run) and not machine.config.new_swarm:
        return False  # its members resume from their checkpoints, however long that takes
    author = Store(membership.folder, membership.original).active().phases[-1].amendment.author
    patience_s = _PATIENCE_S * machine.rng.uniform(1.0, 2.0)
    if author == machine.peer_id:
        patience_s = _PATIENCE_S / 2 if run.continues else 0.0
    until_s = trio.current_time() + patience_s
    while True:
        records = await machine.directory.look_up(run_key(run.phase_id, run.mode))
        if any(record.peer != machine.peer_id for record in records):
            return False
        if trio.current_time() >= until_s:
            return True
        await trio.sleep(_LOOK_S)
