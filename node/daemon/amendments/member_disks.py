"""Both sides of `protocols.owner.amendments.disks`: finds and fetches the members' furthest state."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.amendments.gathering import Gathering
from murmura.node.daemon.participation.participation import Participation
from murmura.node.modes import info_of
from murmura.node.stored.checkpoints.judged import judged_inventory
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.disks import (
    SERVICE,
    STATES_MAX,
    Disk,
    Furthest,
    State,
    complete_steps,
    furthest,
)
from murmura.protocols.owner.amendments.standing import MEMBERS_MAX
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.swarm.runtime.calls import Caller, Incoming, Refusal
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.state.checkpoint import Checkpoint, scan

DISK: Final = Rpc(SERVICE, EMPTY, plain(Disk), timeout_s=20.0)
"""Patient, because a member does not answer while it loads torch."""
_TRIED_STEPS: Final = 3


class MemberDisks:
    def __init__(self, participation: Participation, caller: Caller, gathering: Gathering) -> None:
        self._participation = participation
        self._folder = participation.membership.folder
        self._info = info_of(self._run.mode)
        self._parts = self._info.checkpoint_parts(self._run)
        self._caller = caller
        self._gathering = gathering
        self._reading = trio.Lock()

    @property
    def _run(self) -> RunSpec:
        return self._participation.run

    @DISK.handler
    async def answer(self, incoming: Incoming, request: None) -> Disk:
        if self._participation.allowlist.refuses(incoming.peer) or not self._info.stages(self._run):
            raise Refusal("not-here", "this node answers the members of a pipeline only")
        return await self._own()

    async def furthest(self) -> Furthest:
        """Any peer's claim counts here, because it can only make an amendment refuse or warn."""
        return furthest(await self._ask_all(), self._participation.peer_id, self._parts)

    async def fetch_beyond(self, into: Path, step: int) -> AsyncGenerator[list[Checkpoint], None]:
        """Yield the unverified files of complete steps after this one, the furthest first."""
        participation = self._participation
        disks = await self._ask_all()
        if participation.membership.run_key is None:  # anyone can connect to a public run
            known = await trio.to_thread.run_sync(self._info.last_members, self._folder)
            disks = {p: disks[p] for p in disks if p in known or p == participation.peer_id}
        states = [state for disk in disks.values() for state in disk.states if state.step > step]
        donors = [peer for peer in disks if peer != participation.peer_id]
        for further in complete_steps(states, self._parts)[:_TRIED_STEPS]:
            await self._gathering.gather_current(further, into, donors)
            fetched, _ = await trio.to_thread.run_sync(scan, into, self._run.run_id)
            yield [c for c in (*await self._states(), *fetched) if c.manifest.version == further]

    async def _states(self) -> list[Checkpoint]:
        async with self._reading:
            return await trio.to_thread.run_sync(self._undisputed_states)

    def _undisputed_states(self) -> list[Checkpoint]:
        """Blocks. A suspended host still has the steps that the other members have undone."""
        stored = judged_inventory(self._folder, self._run)
        return [s for s in stored.states if stored.judge(*s.manifest.order).disputed_after is None]

    async def _own(self) -> Disk:
        manifests = (checkpoint.manifest for checkpoint in await self._states())
        states = sorted({State(m.version, m.epoch, m.part) for m in manifests})
        return Disk(self._run.origin.digest, tuple(states[-STATES_MAX:]))

    async def _ask_all(self) -> dict[PeerID, Disk]:
        participation = self._participation
        disks = {participation.peer_id: await self._own()}
        connected = await participation.machine.host.peers()
        peers = [peer for peer in connected if not participation.allowlist.refuses(peer)]
        for peer, disk in (await DISK.ask_all(self._caller, peers[:MEMBERS_MAX], None)).items():
            states = tuple(s for s in disk.states if s.step <= self._run.training.steps)
            if disk.origin == self._run.origin.digest:
                disks[peer] = Disk(disk.origin, states)
        return disks
