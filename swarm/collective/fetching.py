"""Fetches a member's outer state, and decides whether it may replace ours."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace

import trio
from torch import Tensor

from murmura.protocols.collective.ancestry import Ancestry
from murmura.protocols.collective.events import FetchState, StateFailed, StateFetched
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.planner import check_plan_untrusted
from murmura.protocols.collective.settings import budget_of
from murmura.protocols.collective.state import LAST_ROUNDS_MAX
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.defences.base import Defence
from murmura.swarm.collective.lineage import Lineage
from murmura.swarm.collective.replay import Replay
from murmura.swarm.collective.replica import OUTER
from murmura.swarm.collective.replica.history import History, history_untrusted
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.runtime.state.transfer import Fetch, FetchError, run_sized

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Fetched:
    """A fragment's outer state, before it is adopted."""

    donor: PeerID
    tensors: dict[str, Tensor]
    history: History
    repairs: bool
    ancestry: Ancestry | None = None
    """Its donor's. None for the later fragments, and from an earlier release."""

    def joined(self, replica: Replica, me: PeerID) -> tuple[Ancestry, int | None]:
        """Return our ancestry once this first fragment is adopted, and where it parts from ours.

        The latter is None if it descends from our state, as far as that can be told.
        """
        ours = replica.ancestry
        before = replica.histories[0]
        history = self.history
        parted_at: int | None = before.version
        if before.hashes[0] not in history.hashes and self.ancestry:
            parted_at = ours.parted_at(self.ancestry, member_name(me))
        elif before.hashes[0] not in history.hashes:
            parted_at = ours.until(member_name(self.donor))
        parted_at = min(before.version if parted_at is None else parted_at, history.version)
        theirs = self.ancestry or Ancestry.of(history.version, history.hashes[0], history.members)
        joined = ours.replaced_by(theirs, history.version, parted_at)
        return joined, parted_at if parted_at < before.version else None


class Fetcher:
    """One peer's downloads.

    Args:
      outer_lock: held while the outer state changes or is copied.
    """

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        replica: Replica,
        *,
        lineage: Lineage,
        replay: Replay | None,
        outer_lock: trio.Lock,
    ) -> None:
        self._context = context
        self._caller = resources.caller
        self._codec = resources.codec
        self._replica = replica
        self._lineage = lineage
        self._replay = replay
        self._outer_lock = outer_lock
        self._specs = [
            expected_specs(replica.state(fragment, copy=False)[1])
            for fragment in range(len(replica.fragments))
        ]
        self.fetched: dict[int, Fetched] = {}
        """By fragment."""
        self._tested: dict[int, Fetched] = {}
        """The fragments of a contested model that has passed, until the core asks for them."""

    async def fetch(
        self, wanted: FetchState, defence: Defence, *, is_new: bool
    ) -> StateFetched | StateFailed:
        """Fetch a state into `fetched`.

        Args:
          is_new: this peer has no state of the run yet, and so nothing to compare it with.
        """
        peer = wanted.peer
        fragment = wanted.fragment
        try:
            if wanted.contest:
                state = await self._contested(wanted, defence)
            else:
                self._tested.clear()
                state = await self._download(wanted, is_new=is_new)
                if not is_new and not await defence.admits(wanted, state.tensors, state.history):
                    state = None
        except (FetchError, RemoteProtocolError) as error:
            log.warning("outer state not fetched: peer=%s reason=%s", peer, error)
            return StateFailed(trio.current_time(), fragment, peer)
        if state is None:
            return StateFailed(trio.current_time(), fragment, peer, was_tested=True)
        history = state.history
        self.fetched[fragment] = state
        log.info("outer state fetched: fragment=%d step=%d", fragment, history.version)
        has_ours = member_name(self._context.me) in history.members
        now_s = trio.current_time()
        return StateFetched(
            now_s, fragment, peer, history.version, history.hashes, has_ours, history.plan
        )

    async def _contested(self, wanted: FetchState, defence: Defence) -> Fetched | None:
        """Test the whole model, because fragments of two lineages do not work together."""
        state = self._tested.pop(wanted.fragment, None)
        if state is not None and wanted.lineage_hash in state.history.hashes:
            return state
        self._tested.clear()
        states = [
            await self._download(replace(wanted, fragment=fragment), is_new=False)
            for fragment in range(len(self._specs))
        ]
        version = max(state.history.version for state in states)
        tensors = [each.tensors for each in states]
        if not await defence.prefers(wanted.contest, tensors, version, states[0].history.plan):
            log.info(
                "a member's model is not adopted, by its loss: peer=%s step=%d",
                wanted.peer,
                version,
            )
            return None
        self._tested = dict(enumerate(states))
        return self._tested.pop(wanted.fragment)

    async def _download(self, wanted: FetchState, *, is_new: bool) -> Fetched:
        """Raises FetchError and RemoteProtocolError."""
        run = self._context.run
        peer = wanted.peer
        # Other library versions may initialize differently, so a new peer downloads if it can.
        may_replay = not wanted.repairs and (not is_new or self._replica.traits.gathers)
        replayed = await self._replayed(wanted) if may_replay else None
        tensors, history = replayed or await self._snapshot(wanted)
        with self._caller.guard.blaming(peer):
            if history.version > run.training.steps + LAST_ROUNDS_MAX:
                raise RemoteProtocolError("an outer state from beyond the end of the run")
            if history.plan:
                check_plan_untrusted(budget_of(run), history.plan, history.version)
        ancestry = None if wanted.fragment else await self._lineage.ancestry_of(peer)
        return Fetched(peer, tensors, history, wanted.repairs, ancestry)

    async def _replayed(self, wanted: FetchState) -> tuple[dict[str, Tensor], History] | None:
        if self._replay is None:
            return None
        size = self._replica.outer_bytes
        ours = self._replica.histories[wanted.fragment]
        if spool.is_large(size) and not await self._replay.is_offered(wanted, ours):
            return None
        async with self._outer_lock:
            ours = self._replica.histories[wanted.fragment]
            copied = await run_sized(self._codec, size, self._replica.outer.shared_copy)
        return await self._replay.catch_up(wanted, ours, copied)

    async def _snapshot(self, wanted: FetchState) -> tuple[dict[str, Tensor], History]:
        fetch = Fetch(
            self._caller,
            self._codec,
            self._specs[wanted.fragment],
            part=f"{OUTER}/{wanted.fragment}",
            version=None,
            folder=self._context.folder,
        )
        state = await fetch.run([wanted.peer], witnesses=wanted.witnesses)
        with self._caller.guard.blaming(wanted.peer):
            return dict(state.tensors), history_untrusted(state.version, state.tensors)
