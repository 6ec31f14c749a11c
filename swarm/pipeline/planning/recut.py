"""Chooses a new cut from the members' reports. Pure arithmetic.

A member that overstates its speed or memory gets more layers and slows the run, as a slow host can
anyway. No report can give a member more layers than its own report allows.
"""

from __future__ import annotations

import bisect
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from murmura.protocols.amendments.amendment import Recut
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.performance import Capacity, Performance
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import counted
from murmura.swarm.inputs.models.cut import Cut, cost_of, cut_for, layers_for_speed
from murmura.swarm.mode_info import Forecast
from murmura.swarm.pipeline.planning.forecast import forecast_of
from murmura.swarm.pipeline.planning.sizing import checkpoint_bytes
from murmura.swarm.pipeline.transfer.shapes import stage_cut

_SPEED_RATIO_MAX: Final = 10.0
"""A reported speed counts as at most this multiple of the median."""
_LAYER_SHARE_MIN: Final = 0.5
"""A machine whose fair share is less than this part of a layer gets no stage of its own."""
_SPEEDUP_MIN: Final = 1.1
_RESTART_S: Final = 60.0
_UPLOAD_BYTES_S: Final = 2.5e6
"""Assumed for the pause that a recut causes."""


@dataclass(frozen=True, slots=True)
class _Host:
    peer: PeerID
    stage: int | None
    speed: float
    capacity: Capacity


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


def present_cut(run: RunSpec, reports: Mapping[PeerID, Performance]) -> Recut:
    """Return the run's layers, and the hosts that stay."""
    stages = range(pipeline_of(run).stages)
    hosts = _hosts(reports)
    return Recut(
        layers=tuple(len(stage_cut(run, stage).layers) for stage in stages),
        hosts=tuple(tuple(h.peer for h in hosts if h.stage == stage) for stage in stages),
    )


def best_cut(run: RunSpec, reports: Mapping[PeerID, Performance], stages: int = 0) -> Recut:
    """Return the cut for the members that stay. Raises ValueError if there is none.

    Args:
      stages: 0 gives each member a stage, unless there are enough to replicate all present stages.
    """
    hosts = _hosts(reports)
    layers = pipeline_of(run).model.layers
    most = min(len(hosts), layers)
    members = counted(len(hosts), "member")
    if max(1, stages) > most:
        raise ValueError(f"{members} and {layers} layers allow at most {counted(most, 'stage')}")
    useful = _useful(hosts, layers)
    replicas = max(1, len(useful) // pipeline_of(run).stages)
    usual = min(layers, len(useful) // replicas)
    for count in (stages,) if stages else range(usual, most + 1):
        for groups in _arrangements(useful if count <= len(useful) else hosts, count):
            with suppress(ValueError):
                return _cut_for_groups(run, groups)
    raise ValueError(f"the model does not fit in the memory of {members}")


def paying_cut(
    run: RunSpec, reports: Mapping[PeerID, Performance], *, step_s: float, steps_left: int
) -> tuple[Recut, float] | None:
    """Return the best cut and its speedup, if it saves at least twice the time that it takes."""
    present = present_cut(run, reports)
    timings = [report.timing for report in reports.values() if report.timing]
    if len(timings) < len(reports) or not all(present.hosts):
        return None
    try:
        best = best_cut(run, reports)
    except ValueError:
        return None
    speeds = {host.peer: host.speed for host in _hosts(reports)}
    waiting_s = max(0.0, step_s - _computing_s(run, present, speeds))
    uploading_s = step_s * max(timing.link_share for timing in timings)
    new_step_s = max(uploading_s, waiting_s + _computing_s(run, best, speeds))
    state_bytes = len(present.layers) * checkpoint_bytes(run)
    pause_s = _RESTART_S + len(reports) * state_bytes / _UPLOAD_BYTES_S
    if step_s < _SPEEDUP_MIN * new_step_s or steps_left * (step_s - new_step_s) < 2 * pause_s:
        return None
    return best, step_s / new_step_s


def _hosts(reports: Mapping[PeerID, Performance]) -> list[_Host]:
    """A member that has not been timed is assumed to have the median speed."""
    speeds = {peer: r.timing.layers_per_second for peer, r in reports.items() if r.timing}
    median = statistics.median_low(speeds.values() or (1.0,))
    speed_max = _SPEED_RATIO_MAX * median
    return [
        _Host(peer, report.stage, min(speeds.get(peer, median), speed_max), report.capacity)
        for peer, report in sorted(reports.items())
        if report.capacity is not None and report.capacity.middle
    ]


def _useful(hosts: Sequence[_Host], layers: int) -> list[_Host]:
    speed_per_layer = _speed_of(hosts) / max(layers, len(hosts))
    return [host for host in hosts if host.speed >= _LAYER_SHARE_MIN * speed_per_layer]


def _arrangements(hosts: Sequence[_Host], stages: int) -> Iterator[list[list[_Host]]]:
    """Yield the hosts of each stage, first in the order that moves the fewest layers."""
    present = [[host for host in hosts if host.stage == stage] for stage in range(stages)]
    if all(present) and sum(map(len, present)) == len(hosts):
        yield present
    groups: list[list[_Host]] = [[] for _ in range(stages)]
    for host in sorted(hosts, key=lambda host: -host.speed):
        min(groups, key=_speed_of).append(host)
    yield sorted(groups, key=lambda group: (group[0].stage is None, group[0].stage))
    # The embedding and the output layer need the most memory.
    *small, largest = sorted(groups, key=lambda group: min(h.capacity.last for h in group))
    yield [*reversed(small), largest]


def _speed_of(group: Sequence[_Host]) -> float:
    return sum(host.speed for host in group)


def _cut_for_groups(run: RunSpec, groups: Sequence[Sequence[_Host]]) -> Recut:
    """Raises ValueError if the model does not fit."""

    def fits(stage: int, cut: Cut) -> bool:
        room = (h.capacity.at(is_first=cut.is_first, is_last=cut.is_last) for h in groups[stage])
        return len(cut.layers) <= min(room)

    return Recut(
        layers=layers_for_speed(pipeline_of(run).model, list(map(_speed_of, groups)), fits),
        hosts=tuple(tuple(sorted(host.peer for host in group)) for group in groups),
    )


def _computing_s(run: RunSpec, cut: Recut, speeds: Mapping[PeerID, float]) -> float:
    """Return the duration of a step on unlimited links."""
    pipeline = pipeline_of(run)
    passes_s = []
    for stage, hosts in enumerate(cut.hosts):
        layers = cut_for(pipeline.model, stages=len(cut.layers), stage=stage, layers=cut.layers)
        passes_s.append(cost_of(pipeline.model, layers) / sum(speeds[peer] for peer in hosts))
    return sum(passes_s) + (pipeline.microbatches - 1) * max(passes_s)
