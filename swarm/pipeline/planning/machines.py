"""Describes the members for the forecast, from their reports. Pure arithmetic."""

from __future__ import annotations

import bisect
import statistics
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.pipeline.performance import SPEED_MIN, Capacity, Offer, Performance
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.mode_info import Forecast
from murmura.swarm.pipeline.planning.forecast import forecast_of
from murmura.swarm.pipeline.planning.timing import pushed_bytes
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.runtime.planning.estimates import ASSUMED_UPLOAD_BYTES_S

_SPEED_RATIO_MAX: Final = 10.0
"""A reported speed counts as at most this multiple of the median."""
_FLOPS_MIN: Final = 1.0
_UPLOAD_BYTES_S_MIN: Final = 1.0
_LINK_SHARE_MIN: Final = 0.001
"""These three keep quotients finite."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    peer: PeerID
    stage: int | None
    speed: float
    """As `Timing.layers_per_second`."""
    upload_bytes_s: float
    capacity: Capacity
    is_timed: bool = True
    insists: bool = False
    """Its operator has chosen a stage, so it is never made a spare."""

    def can_hold(self, cut: Cut) -> bool:
        return len(cut.layers) <= self.capacity.at(is_first=cut.is_first, is_last=cut.is_last)


def capacity_of(run: RunSpec, can_hold: Callable[[Forecast], bool]) -> Capacity:
    """Return how many layers fit a node. Any number does if the model has no forecast."""
    counts = range(1, pipeline_of(run).model.layers + 1)

    def most(*, is_first: bool, is_last: bool) -> int:
        def is_too_large(layers: int) -> bool:
            cut = Cut(range(layers), is_first, is_last)
            return run.model.transformer is not None and not can_hold(forecast_of(run, cut))

        return bisect.bisect_left(counts, x=True, key=is_too_large)

    return Capacity(
        first=most(is_first=True, is_last=False),
        middle=most(is_first=False, is_last=False),
        last=most(is_first=False, is_last=True),
        only=most(is_first=True, is_last=True),
    )


def machines_of(
    run: RunSpec, reports: Mapping[PeerID, Performance], step_s: float = 0.0
) -> list[Machine]:
    """Return the members that stay, and can host a layer.

    Args:
      step_s: The measured duration of a step; 0 if it is unknown.
    """
    speeds = _speeds(reports)
    links = _links(run, reports, step_s)
    return [
        Machine(
            peer=peer,
            stage=report.stage,
            speed=speeds[peer],
            upload_bytes_s=links[peer],
            capacity=report.capacity,
            is_timed=report.timing is not None,
            insists=report.offer is not None and report.offer.insists,
        )
        for peer, report in sorted(reports.items())
        if report.capacity is not None and report.capacity.middle
    ]


def present_cut(run: RunSpec, machines: Iterable[Machine]) -> Recut:
    """Return the run's layers, and the machines that host them."""
    stages = range(pipeline_of(run).stages)
    ordered = sorted(machines, key=lambda machine: machine.peer)
    return Recut(
        layers=tuple(len(stage_cut(run, stage).layers) for stage in stages),
        hosts=tuple(tuple(m.peer for m in ordered if m.stage == stage) for stage in stages),
    )


def further_machine(machines: Iterable[Machine], number: int = 0) -> Machine:
    """Return a spare like the typical host."""
    hosts = [machine for machine in machines if machine.stage is not None]
    by_memory = sorted(hosts, key=lambda host: host.capacity.middle)
    return replace(
        by_memory[len(hosts) // 2],
        peer=PeerID(b"further %d" % number),
        stage=None,
        speed=statistics.median_low(host.speed for host in hosts),
        upload_bytes_s=statistics.median_low(host.upload_bytes_s for host in hosts),
        insists=False,
    )


def _speeds(reports: Mapping[PeerID, Performance]) -> dict[PeerID, float]:
    """A member that has not been timed is compared by its benchmark, or else has the median speed."""
    timed = {peer: r.timing.layers_per_second for peer, r in reports.items() if r.timing}
    flops = {
        p: r.offer.flops for p, r in reports.items() if r.offer and r.offer.flops >= _FLOPS_MIN
    }
    rated = {}
    if per_flop := [timed[peer] / flops[peer] for peer in timed.keys() & flops.keys()]:
        rated = {peer: each * statistics.median_low(per_flop) for peer, each in flops.items()}
    speeds = rated | timed
    median = statistics.median_low(timed.values() or (1.0,))
    most = _SPEED_RATIO_MAX * median
    return {peer: max(SPEED_MIN, min(speeds.get(peer, median), most)) for peer in reports}


def _links(
    run: RunSpec, reports: Mapping[PeerID, Performance], step_s: float
) -> dict[PeerID, float]:
    """Without replicas all activations are pushed, so a host's time in doing so shows its rate."""
    table = run.settings(PipelineSpec)
    hosted = [report.stage for report in reports.values() if report.stage is not None]
    all_push = table.direct and step_s > 0 and sorted(hosted) == list(range(table.stages))
    pushed = pushed_bytes(run, [1] * table.stages)
    assumed = table.link_bytes_per_s(None) or ASSUMED_UPLOAD_BYTES_S
    links = {}
    for peer, report in reports.items():
        rate = (report.offer or Offer()).upload_bytes_s
        if all_push and report.stage is not None and report.timing:
            busy_s = step_s * max(_LINK_SHARE_MIN, report.timing.link_share)
            rate = max(rate, pushed[report.stage] / busy_s)
        links[peer] = max(_UPLOAD_BYTES_S_MIN, rate or assumed)
    return links
