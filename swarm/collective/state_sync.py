"""Keeps a peer's outer state the same as the members': serves, fetches, adopts and compares it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Final

import trio
from torch import Tensor

from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import (
    CollectiveEvent,
    FetchState,
    MeanApplied,
    StateAdopted,
    StateFailed,
    StateFetched,
)
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.policies import Planning
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.best_sync import BestSync
from murmura.swarm.collective.defences.base import Defence
from murmura.swarm.collective.fetching import Fetcher
from murmura.swarm.collective.hooks import CollectiveHooks
from murmura.swarm.collective.lineage import LINEAGE, Lineage
from murmura.swarm.collective.replay import REPLAY, Replay, can_replay
from murmura.swarm.collective.replica import OUTER
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.runtime.calls import Answer, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.best_files import BEST
from murmura.swarm.runtime.state.manifest import CHUNK_BYTES, SMALL_CHUNK_BYTES
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.rpcs import STATE
from murmura.swarm.runtime.state.transfer import Snapshots

_CHUNKS_MIN: Final = 64


class StateSync:
    """Everything that reads or changes the outer state holds its lock. Local steps do not need it.

    Args:
      feed: gives the core an event.
      defence: returns the peer's defence.
    """

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        replica: Replica,
        core: Collective[Planning],
        hooks: CollectiveHooks,
        *,
        feed: Callable[[CollectiveEvent], None],
        defence: Callable[[], Defence],
    ) -> None:
        self._context = context
        self._compute = resources.compute
        self._codec = resources.codec
        self._replica = replica
        self._core = core
        self._hooks = hooks
        self._defence = defence
        self._lock = trio.Lock()
        self._began_with_state = bool(replica.version)
        self._snapshots = self._new_snapshots()
        steps = context.run.training.steps
        self.replay = (
            Replay(resources, replica, steps, context.folder) if can_replay(replica) else None
        )
        self.lineage = Lineage(
            context, resources, replica, core, feed=feed, suspended=lambda: defence().suspended
        )
        self._fetcher = Fetcher(
            context,
            resources,
            replica,
            lineage=self.lineage,
            replay=self.replay,
            outer_lock=self._lock,
        )
        self._best = BestSync(context, resources, replica)
        self._donor: PeerID | None = None
        """Of the state that was adopted last."""
        self._parted_at: int | None = None
        """Of the lineage that is being left, until the core has the adopted state."""
        self.final_state: bytes | None = None
        """The lineage hashes of the state that was evaluated and saved as the run's result."""
        self.repairs = 0
        self._averaged = trio.Event()
        # An amendment's weights do not tell who has trained them, or who has got further.
        is_founder = core.founds and not context.run.continues
        if not (is_founder or replica.version or replica.ancestry.members):
            replica.ancestry = replica.ancestry.opened()

    async def run(self) -> None:
        """Compare our state with the members' until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.lineage.run)
            if not self._context.run.continues:
                await self._close_ancestry()

    async def _close_ancestry(self) -> None:
        while self._replica.ancestry.is_open:
            await self._averaged.wait()
            self._averaged = trio.Event()
            if await self.lineage.group_knows_founder():
                async with self._lock:
                    self._replica.ancestry = self._replica.ancestry.closed()

    def wire(self) -> dict[str, Endpoint]:
        wire = STATE.serve(self._answer_state) | LINEAGE.serve(self.lineage.answer)
        wire |= self._best.validations.wire()
        return wire | (REPLAY.serve(self.replay.answer) if self.replay else {})

    async def change(self, change: Callable[[], None]) -> None:
        """Change the outer state on the compute thread."""
        unix_s = self._context.unix_s()

        def stamped() -> None:
            self._replica.changed_unix_s = unix_s
            change()

        async with self._lock:
            await self._compute.run_own(stamped)

    async def compare_bits(self, fragment: int) -> None:
        async with self._lock:
            self.lineage.compare(await self._codec.run_own(self.lineage.checksum, fragment))

    async def fetch(self, wanted: FetchState) -> StateFetched | StateFailed:
        has_state = self._began_with_state or self._replica.histories[wanted.fragment].version
        # An amendment's weights may be ahead of the members' outer state, and are no measure of it.
        is_new = not has_state and (self._context.run.continues or not self._core.state.ready)
        return await self._fetcher.fetch(wanted, self._defence(), is_new=is_new)

    async def adopt(self, fragment: int, counted: Tensor | None, averager: Averager) -> bool:
        """Adopt the fetched state, which may include our proposal `counted`. False if not finite."""
        replica = self._replica
        state = self._fetcher.fetched.pop(fragment)
        history = state.history
        before = replica.histories[fragment]
        me = self._context.me
        ancestry, parted_at = state.joined(replica, me) if fragment == 0 else (None, None)
        if parted_at is not None:
            await self._hooks.abandons(parted_at)
        try:
            await self.change(
                lambda: replica.adopt(fragment, state.tensors, history, counted=counted)
            )
        except NonFiniteError:
            return False
        replica.ancestry = ancestry or replica.ancestry
        if self._defence().is_distrusted:
            await self._compute.run_own(replica.take_outer, fragment)
        if self.replay:
            self.replay.adopted(fragment)
        # Another lineage may repeat versions.
        self._snapshots = self._new_snapshots()
        self.final_state = None
        averager.core.rewind(f"{OUTER}/{fragment}")
        self.lineage.adopted(fragment)
        self.repairs += state.repairs
        self._donor = state.donor
        shared_until = before.version if parted_at is None else parted_at
        self._best.validations.skipped(shared_until, history.version)
        await self._hooks.adopted(state.repairs or history.version <= before.version)
        self._parted_at = parted_at
        return True

    async def complete_best(self, *, has_data: bool) -> None:
        """Ask the last round's members for a missed checkpoint. Our donor may have outlasted them."""
        names = self._replica.histories[0].members
        members = [
            peer
            for peer in self._core.state.contacts
            if peer == self._donor or member_name(peer) in names
        ]
        await self._best.complete(members, has_data=has_data)

    def observe(self, event: CollectiveEvent) -> None:
        """Called after the core has handled an event."""
        if isinstance(event, MeanApplied) and event.finite and event.fragment == 0:
            self._averaged.set()
        if isinstance(event, StateAdopted) and self._parted_at is not None:
            step = self._replica.histories[0].version
            self._context.contributions.switch_lineage(parted_at=self._parted_at, step=step)
            self._parted_at = None

    def _new_snapshots(self) -> Snapshots:
        return Snapshots(
            self._part,
            self._compute,
            self._codec,
            asked_max=len(self._replica.fragments),
            folder=self._context.folder,
            state_lock=self._lock,
            chunk_bytes=self._chunk_bytes,
        )

    @property
    def _chunk_bytes(self) -> int:
        """A small state gets small chunks, of which more have only zeros. Witnesses must agree on it."""
        if not self._replica.spec.spares:
            return CHUNK_BYTES
        return min(CHUNK_BYTES, max(SMALL_CHUNK_BYTES, self._replica.outer_bytes // _CHUNKS_MIN))

    async def _answer_state(self, incoming: Incoming) -> Answer:
        if self.replay:
            self.replay.expect_request()
        return await self._snapshots.answer(incoming)

    def _part(self, name: str) -> Part | None:
        """Return a fragment's outer state or the best checkpoint, as members fetch them."""
        if name == BEST:
            return self._best.part()
        where, _, index = name.partition("/")
        known = where == OUTER and index.isascii() and index.isdigit() and len(index) < 4
        if not known or int(index) >= len(self._replica.fragments) or not self._core.state.ready:
            return None
        fragment = int(index)
        return Part(
            name,
            self._replica.histories[fragment].version,
            functools.partial(self._replica.state, fragment),
            load=lambda tensors: None,
            live=functools.partial(self._replica.state, fragment, copy=False),
        )
