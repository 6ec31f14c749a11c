"""Forecasts the throughput and cost of a run on N machines in each mode. Pure arithmetic."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from murmura.node.modes import info_of
from murmura.node.run.equivalents import in_other_modes as in_other_modes
from murmura.node.run.forecast import Machine as Memory
from murmura.node.run.forecast import forecasts, largest_need, peak, program_bytes
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import Forecast, Machine, Scaling, StepLoad

_ABOUT: Final = 0.9
_DAY_S: Final = 86_400.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The forecast for one mode on several identical machines."""

    mode: str
    nodes: int
    samples_per_second: float
    """The total over all machines."""
    times_one_machine: float
    """The speedup over a single machine with the whole model."""
    seconds: float
    """The time to complete the run."""
    memory_bytes: int
    """Per machine."""
    sent_bytes_per_day: float
    """Per machine."""
    join_seconds: float | None = None
    """Until a further machine trains; None if it cannot catch up, or the mode has no forecast."""
    least_memory: Memory | None = None
    fits: bool | None = None
    """Whether the stated memory holds that. Both are None without a stated memory or a forecast."""
    utilization: float | None = None
    limit: str | None = None
    """As in `StepTime`. Both are None if the mode does not forecast them."""
    speedup: float | None = None
    """Over one machine's time to the same loss; None if only the throughput is forecast."""

    @property
    def gain(self) -> float:
        """What modes are compared by."""
        return self.times_one_machine if self.speedup is None else self.speedup


def plan(
    run: RunSpec, nodes: int, rates: Sequence[float], *, alone: float, upload_bytes_s: float
) -> Plan:
    """Forecast a run.

    Args:
      rates: a machine's samples per second for each part that a sample passes through.
      alone: its samples per second with the whole model.
      upload_bytes_s: the upload bandwidth per node.
    """
    info = info_of(run.mode)
    assert info.load is not None
    load = info.load(run, nodes)
    timed = info.step_time(run, nodes, rates, upload_bytes_s) if info.step_time else None
    computes_s = load.samples / _shared_out(rates, nodes)
    step_s = timed.seconds if timed else _step_s(load, computes_s, upload_bytes_s)
    largest = max((p.memory_bytes + p.activation_bytes_max for p in _parts(run, nodes)), default=0)
    sent_bytes_s = (load.sent_bytes + load.waited_bytes) / step_s
    sent_bytes_s += timed.background_bytes_s if timed else 0.0
    return Plan(
        mode=run.mode,
        nodes=nodes,
        samples_per_second=load.samples / step_s,
        times_one_machine=load.samples / step_s / alone,
        seconds=(run.training.steps - run.first_step) * step_s,
        memory_bytes=program_bytes(run) + largest if largest else 0,
        sent_bytes_per_day=min(sent_bytes_s, load.link_share * upload_bytes_s) * _DAY_S,
        join_seconds=info.joining(run, nodes, step_s, upload_bytes_s) if info.joining else None,
        utilization=timed.utilization if timed else None,
        limit=timed.limit if timed else None,
        speedup=timed.efficiency * load.samples / step_s / alone if timed else None,
    )


def plan_at_speed(run: RunSpec, *, nodes: int, rate: float, upload_bytes_s: float) -> Plan:
    """Forecast a run from one machine's samples per second with the whole model."""
    fixed = plan(run, nodes, part_rates(run, rate), alone=rate, upload_bytes_s=upload_bytes_s)
    return with_shared_work(fixed, run, Machine(1 / rate, 0.0, upload_bytes_s), alone=rate)


def with_shared_work(fixed: Plan, run: RunSpec, machine: Machine, *, alone: float) -> Plan:
    """Apply the mode's `scaling`, if the run's members share its work."""
    info = info_of(run.mode)
    if info.scaling is None or not info.shares_work(run):
        return fixed
    return with_scaling(fixed, info.scaling(run, fixed.nodes, machine), alone=alone)


def _parts(run: RunSpec, nodes: int) -> tuple[Forecast, ...]:
    """Return what one of this many nodes may hold."""
    combined = info_of(run.mode).node_forecast
    return (combined(run, nodes),) if combined else forecasts(run)


def part_rates(run: RunSpec, samples_per_second: float) -> tuple[float, ...]:
    """Derive each part's speed from that of the whole model, by its share of the computation."""
    sizes = info_of(run.mode).part_costs(run) or [part.parameters for part in forecasts(run)]
    sizes = sizes or [1] * max(1, info_of(run.mode).stages(run))
    return tuple(samples_per_second * sum(sizes) / size for size in sizes)


def with_memory(found: Plan, run: RunSpec, memory: Memory | None) -> Plan:
    """Add whether machines with this much memory can train the run, and how much they use."""
    parts = _parts(run, found.nodes)
    if memory is None or (need := largest_need(run, memory, parts)) is None:
        return found
    peaks = (peak(run, part, memory) for part in parts)
    used = max(each.host_bytes + each.gpu_bytes for each in peaks)
    return replace(found, memory_bytes=used, least_memory=need, fits=memory.holds(need))


def fit_machine(
    small: tuple[int, float], full: tuple[int, float], upload_bytes_s: float
) -> Machine:
    """Fit the cost of a step to two pairs of batch size and samples per second.

    The result is exact for the `full` batch. Noise cannot make either term negative.
    """
    (few, few_s), (batch, step_s) = ((size, size / rate) for size, rate in (small, full))
    mean_s = step_s / batch
    slope_s = (step_s - few_s) / (batch - few) if batch > few else mean_s
    sample_s = min(mean_s, max(mean_s / 100, slope_s))
    return Machine(sample_s, batch * (mean_s - sample_s), upload_bytes_s)


def scaling_curve(run: RunSpec, nodes: int, machine: Machine) -> tuple[Scaling, ...]:
    """Forecast a run with shared work for 1, 2, 4, ... `nodes` machines."""
    forecast = info_of(run.mode).scaling
    assert forecast is not None
    counts = sorted({nodes, *(1 << power for power in range(nodes.bit_length()))})
    return tuple(forecast(run, count, machine) for count in counts)


def with_scaling(fixed: Plan, row: Scaling, *, alone: float) -> Plan:
    """Replace the estimates that assume fixed batches and rounds."""
    return replace(
        fixed,
        samples_per_second=row.samples_per_second,
        times_one_machine=row.samples_per_second / alone,
        seconds=row.seconds,
        sent_bytes_per_day=row.sent_bytes_per_second * _DAY_S,
        join_seconds=row.join_seconds,
        speedup=row.speedup,
    )


def useful_nodes(curve: Sequence[Scaling]) -> int:
    """Return the fewest machines that are about as fast as any number on the curve."""
    best = max(row.speedup for row in curve)
    return min(row.nodes for row in curve if row.speedup >= _ABOUT * best)


def recommended(plans: Sequence[Plan]) -> Plan | None:
    """Choose the mode with the least traffic among the nearly fastest; None if one machine is faster."""
    fastest = max((found.gain for found in plans), default=0.0)
    about = [found for found in plans if found.gain >= _ABOUT * fastest]
    best = min(about, key=lambda found: found.sent_bytes_per_day, default=None)
    return best if best is not None and best.gain > 1 else None


def _shared_out(rates: Sequence[float], nodes: int) -> float:
    """Return the samples per second of `nodes` machines with one part each, set by the slowest part."""
    there = list(rates)
    for _ in range(nodes - len(rates)):
        slowest = there.index(min(there))
        there[slowest] += rates[slowest]
    return min(there)


def _step_s(load: StepLoad, computes_s: float, upload_bytes_s: float) -> float:
    def transfer_s(byte_count: float) -> float:
        return max(byte_count / upload_bytes_s, load.codec_s) if byte_count else 0.0

    sends_s = 0.0 if load.may_skip else transfer_s(load.sent_bytes)
    return max(computes_s, sends_s) + transfer_s(load.waited_bytes) + load.waited_s
