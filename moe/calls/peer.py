"""Assembles a node's expert server, its view of other experts and its client.

Shared by the `moe` mode and `murmura.join` scripts. Needs a caller, a DHT and a compute thread.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import trio
from torch import nn

from murmura.moe.calls.bridge import Bridge
from murmura.moe.calls.network import RemoteExperts
from murmura.moe.calls.search import ExpertAnnouncer, ExpertSearch
from murmura.moe.calls.server import Expert, ExpertServer, build_expert
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.moe.dispatch import Dispatch
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.moe.uid import ExpertUID, Grid
from murmura.protocols.moe.view import PrefixView
from murmura.protocols.run import OptimizerSpec, RunSpec
from murmura.protocols.wire.ports import Directory
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.optimizers import MakeOptimizer

_SMALL_GRID: Final = 4096
"""Grids with up to this many prefixes are refreshed in full, larger ones only where searched."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerSettings:
    """Settings for hosting and calling experts."""

    announced_s: float = 60.0
    """How long our DHT records outlive a silent departure."""
    refresh_s: float = 2.0
    """Interval between DHT lookups."""
    floor_s: float = 2.0
    """Minimum timeout of a call."""
    ceiling_s: float = 60.0
    """Maximum timeout of a call, also used for unknown hosts."""
    clip_norm: float = 1.0
    staleness_max: int = 64

    @classmethod
    def of_run(cls, run: RunSpec, *, clip_norm: float) -> PeerSettings:
        """Return the settings that a run specifies."""
        spec = run.settings(MoeSpec)
        return cls(
            announced_s=spec.announced_s,
            refresh_s=spec.refresh_s,
            floor_s=run.deadlines.floor_s,
            ceiling_s=run.deadlines.ceiling_s,
            clip_norm=clip_norm,
            staleness_max=spec.staleness_max,
        )


class ExpertPeer:
    """One node in a network of experts. Create it in the event loop.

    Args:
      rate: Maps an expert's 0-based step to its learning rate.
      unix_s: Wall clock.
      failed: Called with unreachable hosts.
      newer: Called when a caller knows a newer generation of a local expert.
    """

    def __init__(
        self,
        *,
        me: PeerID,
        run: RunID,
        directory: Directory,
        caller: Caller,
        compute: ComputeThread,
        unix_s: Callable[[], float],
        rate: Callable[[int], float],
        settings: PeerSettings | None = None,
        failed: Callable[[PeerID], None] = lambda peer: None,
        newer: Callable[[ExpertUID, int], None] = lambda uid, generation: None,
        looked: Callable[[], None] = lambda: None,
    ) -> None:
        settings = settings or PeerSettings()
        self._me = me
        self._compute = compute
        self.view = PrefixView(fresh_s=settings.refresh_s)
        self.view.own(me, {})
        self.announcer = ExpertAnnouncer(directory, run, lifetime_s=settings.announced_s)
        self.search = ExpertSearch(
            directory,
            run,
            self.view,
            unix_s=unix_s,
            faulty=lambda peer, error: caller.guard.fault(peer, error),
            looked=looked,
            found=lambda peer, prefix: self.announcer.found(prefix) if peer == me else None,
        )
        self.server = ExpertServer(
            compute,
            rate=rate,
            clip_norm=settings.clip_norm,
            staleness_max=settings.staleness_max,
            newer=newer,
        )
        self.dispatch = Dispatch(floor_s=settings.floor_s, ceiling_s=settings.ceiling_s)
        self.bridge = Bridge()
        self.network = RemoteExperts(
            caller,
            self.search,
            self.dispatch,
            self.bridge,
            me=me,
            local=self.server,
            failed=failed,
        )

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Look up and announce until cancelled, then release all waiting callers."""
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.search.run)
                await nursery.start(self.announcer.run)
                task_status.started()
        finally:
            self.bridge.close()

    def wire(self) -> Mapping[str, Endpoint]:
        return self.server.wire()

    def watch(self, grids: Iterable[Grid]) -> None:
        """Keep these layers' records fresh, so that searches do not wait for the DHT."""
        for grid in grids:
            if len(grid) // grid.sizes[-1] <= _SMALL_GRID:
                self.view.want(grid.prefixes())

    async def host(
        self,
        uid: ExpertUID,
        make: Callable[[], nn.Module],
        optimizer: OptimizerSpec | MakeOptimizer,
        *,
        row: Sequence[int],
        generation: int = 1,
        device: str = "cpu",
    ) -> Expert:
        """Build an expert on the compute thread, then serve and announce it."""
        build = functools.partial(_build, uid, make, optimizer, row, generation, device)
        expert = await self._compute.run_own(build)
        self.server.put(expert)
        self.announce()
        return expert

    def announce(self) -> None:
        """Announce the currently hosted experts."""
        hosted = {uid: expert.epoch for uid, expert in self.server.experts.items()}
        self.view.own(self._me, hosted)
        self.announcer.announce(hosted)


def _build(
    uid: ExpertUID,
    make: Callable[[], nn.Module],
    optimizer: OptimizerSpec | MakeOptimizer,
    row: Sequence[int],
    generation: int,
    device: str,
) -> Expert:
    return build_expert(uid, make(), optimizer, row=row, generation=generation, device=device)
