"""Acts on the forecast: the leader plans, the planned hosts download their layers, and then they move."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Final

import trio

from murmura.protocols.errors import DataError
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.pipeline.copies.pacing import LINK_SHARE
from murmura.protocols.pipeline.members.placement import HostPlan
from murmura.protocols.pipeline.performance import Offer, Performance
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import Record
from murmura.protocols.status.pipeline import RecutAdvice
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.pipeline.planning.arranging import IDLE_SHARE, SETTLE_S, recuts_itself
from murmura.swarm.pipeline.planning.outlook import Outlook, is_prepared, outlook_of, planned_span
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller
from murmura.swarm.runtime.calls.link_test import link_test_wire, time_upload

log = logging.getLogger(__name__)

_LOOK_S: Final = 2.0
_RETRY_S: Final = 60.0
_MEASURE_AGAIN_S: Final = 3600.0
_LINK_TESTS: Final = 4
"""The best one counts, because activations can delay any single test to a third of the link's rate."""
_PACED_STEPS: Final = 2


class Rearranging:
    """One peer's part in changing the hosts and the stages.

    Args:
      flops, insists: See `Offer`.
    """

    def __init__(
        self,
        context: RunContext,
        peer: PipelinePeer,
        caller: Caller,
        *,
        flops: float,
        insists: bool,
    ) -> None:
        self.endpoints = link_test_wire()
        self.prepared_recut: Recut | None = None
        """One that pays by this node's own forecast, and whose hosts have their layers."""
        self._context = context
        self._run = context.run
        self._peer = peer
        self._caller = caller
        self._flops = flops
        self._insists = insists
        self._outlook = Outlook()
        self._plans: tuple[Recut, ...] = ()
        """The leader's."""
        self._recut_since_s = math.inf
        self._upload_bytes_s = 0.0
        self._prepared: set[tuple[int, int]] = set()
        self._download: tuple[tuple[int, int], trio.CancelScope] | None = None

    @property
    def offer(self) -> Offer | None:
        """None in a run without spares, whose members may be of an earlier release."""
        if not self._peer.settings.hosts_wanted:
            return None
        return Offer(
            flops=self._flops,
            upload_bytes_s=self._upload_bytes_s,
            insists=self._insists,
            plans=self._plans if self._peer.ledger.lead is not None else (),
            prepared=tuple(span for span in self._planned_spans if span in self._prepared),
        )

    @property
    def another_machine_saves(self) -> float | None:
        return self._outlook.another_machine_saves

    @property
    def advice(self) -> RecutAdvice | None:
        if (cut := self._outlook.recut) is None:
            return None
        speedup = self._outlook.speedup
        how = "the owner can apply that with `murmura amend --recut`"
        if recuts_itself(self._run):
            how = "the owner's node applies that once the members have their new layers"
        layers = " + ".join(map(str, cut.layers))
        text = f"stages of {layers} layers would be about {speedup:.1f}x as fast; {how}"
        return {"layers": list(cut.layers), "speedup": round(speedup, 2), "text": text}

    async def run(self) -> None:
        """Until cancelled."""
        if self._peer.settings.hosts_wanted:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._measure_link)
                nursery.start_soon(self._download_planned)

    async def review(self, reports: Mapping[PeerID, Performance], step_s: float) -> None:
        """Decide from the members' newest reports."""
        ledger = self._peer.ledger
        if (record := ledger.record) is None:
            return
        self._pace_files(record, reports.get(self._peer.me, Performance()), step_s)
        if ledger.lead is None:
            leaders = reports.get(ledger.leader_peer or record.lead, Performance()).offer
            self._plans = leaders.plans if leaders else ()
        before = self._outlook.recut
        self._outlook = outlook = await trio.to_thread.run_sync(
            outlook_of, self._run, record, reports, step_s, self._plans
        )
        recut = outlook.recut if recuts_itself(self._run) else None
        if recut != before:
            self._recut_since_s = trio.current_time()
        is_settled = trio.current_time() >= self._recut_since_s + SETTLE_S
        is_ready = recut is not None and is_settled and is_prepared(recut, record, reports)
        self.prepared_recut = recut if is_ready else None
        if ledger.lead is not None:
            hosts = outlook.other_hosts
            self._plans = tuple(filter(None, (hosts, recut)))
            can_move = hosts is not None and is_prepared(hosts, record, reports)
            ledger.lead.follow(HostPlan(hosts.hosts, record.index) if hosts and can_move else None)
        if self._download is not None and self._download[0] not in self._planned_spans:
            self._download[1].cancel()

    def _pace_files(self, record: Record, own: Performance, step_s: float) -> None:
        """Downloads from a host get part of its idle link, for as long as steps continue.

        Unless they prepare a recut, other hosts download only for audits, which the run's end awaits.
        """
        if own.timing is None or own.stage is None or not self._upload_bytes_s:
            return
        share = max(LINK_SHARE, IDLE_SHARE * (1 - own.timing.link_share))
        seconds = _PACED_STEPS * max(step_s, _LOOK_S * len(record.members))
        is_needed = record.step < self._run.training.steps and not self._peer.ledger.held
        prepares_recut = self._outlook.recut is not None and recuts_itself(self._run)
        exempt = () if prepares_recut else {member.peer for member in record.view.hosts}
        self._context.rates.pace_files(share * self._upload_bytes_s, seconds * is_needed, exempt)

    @property
    def _planned_spans(self) -> list[tuple[int, int]]:
        layers = pipeline_of(self._run).model.layers
        spans = (planned_span(p, self._peer.me) for p in self._plans if sum(p.layers) == layers)
        return list(filter(None, spans))

    async def _download_planned(self) -> None:
        layers = pipeline_of(self._run).model.layers
        while True:
            await trio.sleep(_LOOK_S)
            span = next((s for s in self._planned_spans if s not in self._prepared), None)
            if span is None:
                continue
            self._download = span, trio.CancelScope()
            with self._download[1]:
                try:
                    if (prefetch := self._context.prefetch_weights) is not None:
                        await prefetch(Cut(range(*span), span[0] == 0, span[1] == layers))
                    self._prepared.add(span)
                except DataError as error:
                    log.info("planned layers not downloaded: %s", error)
                    await trio.sleep(_RETRY_S)

    async def _measure_link(self) -> None:
        """Files are paced by it, and a joining peer downloads them before it is a member."""
        rates: list[float] = []
        while True:
            await trio.sleep(_LOOK_S)
            others = [m.peer for m in self._peer.ledger.view.hosts if m.peer != self._peer.me]
            if self._peer.ledger.member is None or not others:
                continue
            try:
                rates.append(await time_upload(self._caller, self._context.rng.choice(others)))
            except CALL_FAILURES:
                await trio.sleep(_RETRY_S)
                continue
            self._upload_bytes_s = max(self._upload_bytes_s, *rates)
            if len(rates) == _LINK_TESTS:
                self._upload_bytes_s = max(rates)
                rates.clear()
                await trio.sleep(_MEASURE_AGAIN_S)
