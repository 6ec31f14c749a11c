"""Forecasts a run on N machines in each applicable mode, from a benchmark or a stated speed."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.modes import info_of
from murmura.node.stored.forecast.disk import DiskUse
from murmura.node.stored.forecast.equivalents import in_other_modes, with_best_activations
from murmura.node.stored.forecast.hardware import FlopRate, Hardware, SampleRate
from murmura.node.stored.forecast.measuring import measure_speed
from murmura.node.stored.forecast.memory import Memory, local_memory
from murmura.node.stored.forecast.packing import with_best_packing
from murmura.node.stored.forecast.plan import Plan, plan_for, scaling_of
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.planning.estimates import Scaling

_ABOUT: Final = 0.9
_CLEARLY: Final = 1.25
"""Speedups that differ by a smaller factor are within the error of their forecasts."""


@dataclass(frozen=True, slots=True)
class Planned:
    """The result of `murmura plan`."""

    alone_samples_per_second: float
    """One machine's throughput with the whole model."""
    plans: tuple[Plan, ...]
    """The run's own mode first."""
    impossible: tuple[str, ...]
    """Why other modes cannot train the run, at all or with this many machines."""
    scaling: tuple[Scaling, ...] = ()
    """For 1, 2, 4, ... machines, if they share the run's work."""
    useful_nodes: int | None = None
    """More machines than this gain little, as far as `scaling` goes."""
    better_method: str | None = None
    better_method_scaling: Scaling | None = None
    """An outer method that beats the run's on these links, and its forecast."""
    disk_bytes: int | None = None
    """`DiskUse.state_bytes` in the run's own mode; None if the model's size is unknown."""


def plans(
    run: RunSpec,
    config: NodeConfig,
    *,
    nodes: int,
    upload_bytes_s: float,
    seconds: float,
    compute: FlopRate | SampleRate | None = None,
    memory: tuple[Memory, ...] = (),
) -> Planned:
    """Benchmark for about `seconds` in total, which loads torch, and forecast. Raises ConfigError.

    Args:
      compute: a stated speed. It replaces the benchmark, so neither the model nor the data is read.
      memory: as in `Hardware`.
    """
    if info_of(run.mode).estimate is None:
        raise ConfigError(f"there is no forecast for runs of mode {run.mode}")
    if run.data.is_scripted:
        raise ConfigError("there is no forecast for a model that a script trains")
    found = list(in_other_modes(run, nodes))
    possible = [other for other in found if isinstance(other, RunSpec)]
    impossible = [other for other in found if isinstance(other, str)]
    host = memory[0] if memory else None
    if compute is None:
        host = host or local_memory(config)
        compute, left_out = measure_speed(possible, config, seconds)
        possible = [other for other in possible if other.mode in compute.parts_by_mode]
        impossible += left_out
    hardware = Hardware(compute, upload_bytes_s, memory)
    planned = []
    for other in possible:
        if (wanted := info_of(other.mode).nodes_to_start(other)) > nodes:
            impossible.append(f"{other.mode}: needs at least {wanted} machines")
        else:
            own = run if other is run else adapted(other, hardware, nodes)
            planned.append(plan_for(own, hardware, nodes, baseline=run))
    result = Planned(hardware.alone_samples_per_second(run), tuple(planned), tuple(impossible))
    if model := run.model.transformer:
        job_s = next((plan.job_seconds for plan in planned if plan.mode == run.mode), math.inf)
        disk = DiskUse.of(run, model, config.checkpoints_kept, memory=host, seconds=job_s)
        result = replace(result, disk_bytes=disk.state_bytes)
    shares_work = info_of(run.mode).shares_work(run)
    return _with_curve(result, run, hardware, nodes) if shares_work else result


def adapted(run: RunSpec, hardware: Hardware, nodes: int) -> RunSpec:
    """Choose as `murmura new` does. Packing may make the link the limit, and compression the cards."""
    packed = with_best_packing(run, hardware, nodes)
    return with_best_packing(with_best_activations(packed, hardware, nodes), hardware, nodes)


def _with_curve(result: Planned, run: RunSpec, hardware: Hardware, nodes: int) -> Planned:
    """Add forecasts for 1, 2, 4, ... `nodes` machines, and an outer method that would be faster."""
    counts = sorted({nodes, *(1 << power for power in range(nodes.bit_length()))})
    curve = tuple(scaling_of(run, hardware, count) for count in counts)
    result = replace(result, scaling=curve, useful_nodes=useful_nodes(curve))
    if (best_method := info_of(run.mode).best_method) is None:
        return result
    best = best_method(run, nodes, hardware.speed(run))
    if best.forecast.speedup <= curve[-1].speedup:
        return result
    return replace(result, better_method=best.name, better_method_scaling=best.forecast)


def useful_nodes(curve: Sequence[Scaling]) -> int:
    """Return the fewest machines that are about as fast as any number on the curve."""
    best = max(row.speedup for row in curve)
    return min(row.nodes for row in curve if row.speedup >= _ABOUT * best)


def preferred(plans: Sequence[Plan]) -> Plan | None:
    """Choose the mode with the least traffic among the nearly fastest."""
    fastest = max((found.gain for found in plans), default=0.0)
    about = [found for found in plans if found.gain >= _ABOUT * fastest]
    return min(about, key=lambda found: found.sent_bytes_per_day, default=None)


def recommended(plans: Sequence[Plan]) -> Plan | None:
    """Return the preferred mode, or None if one machine is faster."""
    best = preferred(plans)
    return best if best is not None and best.gain > 1 else None


def best_plan(planned: Planned, run: RunSpec) -> Plan | None:
    """Recommend a mode that fits. A run that shares its work changes only for a clear gain."""
    fitting = [row for row in planned.plans if row.fits is not False]
    if any(row.streams for row in fitting):  # a stage's host downloads only a part of the model
        return min(fitting, key=lambda row: row.model_seconds)
    best = recommended(fitting)
    if best and planned.scaling and (own := fitting[0]).mode == run.mode:
        return best if own.gain <= 1 or best.gain >= _CLEARLY * own.gain else own
    return best
