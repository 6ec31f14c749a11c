"""Exchanges performance reports between members, and derives the status of the stages from them."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Final

import trio

from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.performance import (
    PERFORMANCE_SERVICE,
    Capacity,
    Performance,
    Timing,
    loading_hosts,
    performance_untrusted,
)
from murmura.protocols.pipeline.recovery.holders import Holders
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import Member, Record
from murmura.protocols.schema import encode_for_peers
from murmura.protocols.status.pipeline import (
    BottleneckRow,
    CopiesSummary,
    StageHostRow,
    StageRow,
    StagesStatus,
)
from murmura.protocols.wire.formats import EMPTY, Format
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.pipeline.planning.bottleneck import (
    Bottleneck,
    bottleneck_of,
    busy_share,
    missing_host,
)
from murmura.swarm.pipeline.planning.timing import stage_costs
from murmura.swarm.pipeline.rearranging import Rearranging
from murmura.swarm.pipeline.stage.throughput import StepMeter
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.runtime.calls import Caller, Incoming
from murmura.swarm.runtime.calls.rpc import Rpc

_ASKED_MAX: Final = 64
_SPREAD_S: Final = 1.0
"""The time in which the other members learn of a record."""
_REST_S_PER_MEMBER: Final = 1.0
_LOADING_POLL_S: Final = 10.0
PERFORMANCE: Final = Rpc(
    PERFORMANCE_SERVICE,
    EMPTY,
    Format(performance_untrusted, encode_for_peers),
    timeout_s=15.0,
    limits=Limits(header_bytes_max=1024, body_bytes_max=0, tensors_max=0),
)


class Monitor:
    """One peer's knowledge of all hosts' performance. It sends nothing while the run is idle.

    Args:
      capacity: None on a node that hosts nothing.
      is_advancing: Whether this node is making progress with a download or a computation.
    """

    def __init__(
        self,
        peer: PipelinePeer,
        caller: Caller,
        holders: Holders,
        capacity: Capacity | None,
        is_advancing: Callable[[], bool],
        rearranging: Rearranging,
    ) -> None:
        self.endpoint = PERFORMANCE.endpoint(self._answer)
        self._peer = peer
        self._run = peer.run_spec
        self._caller = caller
        self._holders = holders
        self._capacity = capacity
        self._is_advancing = is_advancing
        self._rearranging = rearranging
        self._loading: list[Member] = []
        self._costs = stage_costs(self._run)
        self._meter = StepMeter()
        self._reports: dict[PeerID, Performance] = {}
        self._changed = trio.Event()

    # --- reports ---

    @property
    def step_s(self) -> float:
        """The recent duration of a step; 0 if it is unknown."""
        return self._meter.step_s or 0.0

    def learned(self, record: Record) -> None:
        if record.commits_step:
            self._loading = []
            host = self._peer.host
            self._meter.end_step(
                time.perf_counter(),
                host.pace.take_totals() if host else None,
                cost=self._costs[host.stage.stage] if host else 0.0,
                sending_s=self._peer.direct_transfer.sending_seconds,
            )
        self._changed.set()

    async def run(self) -> None:
        """Ask the members after each record and while one loads, at most about once a second."""
        while True:
            with trio.move_on_after(_LOADING_POLL_S if self._is_any_unready() else math.inf):
                await self._changed.wait()
            self._changed = trio.Event()
            await trio.sleep(_SPREAD_S)
            hosts_first = sorted(self._peer.ledger.view.members, key=lambda m: m.is_spare)
            members = [member.peer for member in hosts_first[:_ASKED_MAX]]
            fresh = await self.ask(members)
            self._loading = loading_hosts(self._peer.ledger.view, len(self._costs), fresh)
            reports = self._reports | fresh
            self._reports = {peer: reports[peer] for peer in members if peer in reports}
            await self._rearranging.review(self._reports, self.step_s)
            await trio.sleep(_REST_S_PER_MEMBER * len(members))

    def _is_any_unready(self) -> bool:
        """Earlier releases never report, so silence counts only before the first step."""
        if (record := self._peer.ledger.record) is None:
            return False
        is_starting = record.step == self._run.first_step
        return any(
            self._reports[m.peer].stage != m.stage if m.peer in self._reports else is_starting
            for m in record.view.hosts
        )

    async def ask(self, peers: Collection[PeerID]) -> dict[PeerID, Performance]:
        """Return this node's report, and those of the peers that answer."""
        own = {self._peer.me: self._own()}
        return own | await PERFORMANCE.ask_all(self._caller, sorted({*peers} - own.keys()), None)

    @PERFORMANCE.handler
    async def _answer(self, incoming: Incoming, request: None) -> Performance:
        return self._own()

    def _own(self) -> Performance:
        capacity = None if self._peer.draining else self._capacity
        report = Performance(
            capacity=capacity, timing=self._meter.timing, offer=self._rearranging.offer
        )
        if (hosted := self._peer.state.complete) is not None:
            return replace(report, stage=hosted.stage)
        return replace(report, is_loading=self._is_advancing())

    # --- status ---

    @property
    def awaited_weights(self) -> str:
        """Names the hosts whose advancing loads are all that the run waits for; otherwise empty."""
        hosts = ", ".join(f"{host.peer.short} (stage {host.stage})" for host in self._loading)
        return hosts and f"the weights to download and load on {hosts}"

    def status(self, copies: CopiesSummary | None) -> StagesStatus:
        """Return the keys of the status section that describe the stages, given its `copies`."""
        ledger = self._peer.ledger
        if ledger.record is None:
            return {"stages": [], "bottleneck": None, "recut": None}
        silent = ledger.silent(trio.current_time())
        hosts = [
            [member.peer for member in ledger.view.replicas(stage) if member.peer not in silent]
            for stage in range(len(self._costs))
        ]
        known = {peer: report.timing for peer, report in self._reports.items() if report.timing}
        timings = [{peer: known[peer] for peer in peers if peer in known} for peers in hosts]
        missing = limit = None
        if ledger.record.step < self._run.training.steps:
            missing = self._missing(ledger.record, silent)
            limit = missing or bottleneck_of(
                self._run, timings, self._rearranging.another_machine_saves
            )
        return {
            "stages": [
                self._stage_row(stage, peers, timings[stage], copies)
                for stage, peers in enumerate(hosts)
            ],
            "bottleneck": _bottleneck_row(limit) if limit else None,
            "recut": self._rearranging.advice if limit and not missing else None,
        }

    def _missing(self, record: Record, silent: Collection[PeerID]) -> Bottleneck | None:
        lost = self._holders.lost(record.view, silent)
        has_begun = record.step > self._run.first_step
        for stage in range(len(self._costs)):
            has_host = any(m.peer not in silent for m in record.view.replicas(stage))
            if not has_host or (stage in lost and not pipeline_of(self._run).copies):
                holder = min(lost.get(stage, ()), default=None)
                return missing_host(self._run, stage, holder, has_begun=has_begun)
        if not lost:
            return None
        stage = min(lost)
        holder = min(lost[stage])
        text = f"stage {stage} has lost its host, {holder.short}; a replacement has joined"
        return Bottleneck("missing_host", f"{text}, and needs its state", stage, holder)

    def _stage_row(
        self,
        stage: int,
        hosts: Collection[PeerID],
        timings: Mapping[PeerID, Timing],
        copies: CopiesSummary | None,
    ) -> StageRow:
        layers = stage_cut(self._run, stage).layers
        newest = copies["stages"][stage] if copies else None
        return {
            "stage": stage,
            "first_layer": layers.start,
            "layers": len(layers),
            "busy_share": busy_share(timings) if timings else None,
            "link_share": max((timing.link_share for timing in timings.values()), default=None),
            "hosts": [_host_row(peer, timings.get(peer)) for peer in hosts],
            "copies": len(newest["holders"]) if newest else 0,
            "copy_step": newest["step"] if newest else None,
        }


def _host_row(peer: PeerID, timing: Timing | None) -> StageHostRow:
    return {
        "peer_id": str(peer),
        "busy_share": timing.busy_share if timing else None,
        "link_share": timing.link_share if timing else None,
        "layers_per_second": timing.layers_per_second if timing else None,
    }


def _bottleneck_row(limit: Bottleneck) -> BottleneckRow:
    peer = str(limit.peer) if limit.peer else None
    return {"kind": limit.kind, "stage": limit.stage, "peer_id": peer, "text": limit.text}
