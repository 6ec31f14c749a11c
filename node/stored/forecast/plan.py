"""The forecast of one run on given hardware. Pure arithmetic."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from murmura.node.modes import info_of
from murmura.node.stored.forecast.hardware import Hardware
from murmura.node.stored.forecast.job import download_seconds, job_seconds
from murmura.node.stored.forecast.memory import (
    Memory,
    assigned,
    forecasts,
    largest_need,
    least_need,
    peak,
    program_bytes,
    streams,
)
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import Forecast
from murmura.swarm.runtime.planning.estimates import Estimate, Scaling

DAY_S: Final = 86_400.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The forecast for one mode on several machines."""

    mode: str
    nodes: int
    samples_per_second: float
    """The total over all machines."""
    times_one_machine: float
    """The speedup over a single machine with the whole model."""
    seconds: float
    """The time of the run's steps."""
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
    job_seconds: float = 0.0
    """`seconds` with the start, the validation and the end."""
    streams: bool = False
    """The stated memory holds the run only if frozen layers are streamed."""
    model_seconds: float = 0.0
    """Until the model is as good as one machine's, with the download of the base model."""

    @property
    def gain(self) -> float:
        """What modes are compared by."""
        return self.times_one_machine if self.speedup is None else self.speedup


def estimate(run: RunSpec, hardware: Hardware, nodes: int) -> Estimate:
    """Return the estimate of the run's mode, which must have an estimator."""
    estimator = info_of(run.mode).estimate
    assert estimator is not None
    return estimator(run, nodes, hardware.speed(run))


def scaling_of(run: RunSpec, hardware: Hardware, nodes: int) -> Scaling:
    """Return the detailed estimate of a run whose members share its work."""
    scaling = estimate(run, hardware, nodes).scaling
    assert scaling is not None
    return scaling


def plan_for(
    run: RunSpec, hardware: Hardware, nodes: int, *, baseline: RunSpec | None = None
) -> Plan:
    """Return a run's estimate with its memory, and its gain over one machine.

    Args:
      baseline: what that machine trains, if not this run. A sample's cost can differ by mode.
    """
    found = estimate(run, hardware, nodes)
    alone = hardware.alone_samples_per_second(baseline or run)
    times = found.samples_per_second / alone
    step = found.step
    speedup = step.efficiency * times if step else None
    if found.scaling:
        speedup = found.scaling.speedup * (hardware.alone_samples_per_second(run) / alone)
    combined = info_of(run.mode).node_forecast
    parts = (combined(run, found.active_nodes or nodes),) if combined else forecasts(run)
    placed = _to_check(parts, hardware.memory)
    fitting = [memory.holds(least_need(run, part, memory)) for part, memory in placed]
    whole = baseline or run
    equal_s = (whole.training.steps - whole.first_step) * whole.training.batch / alone
    equal_s /= times if speedup is None else speedup
    active = found.active_nodes or nodes
    return Plan(
        mode=run.mode,
        nodes=nodes,
        samples_per_second=found.samples_per_second,
        times_one_machine=times,
        seconds=found.seconds,
        memory_bytes=_peak_bytes(run, parts, hardware.memory),
        sent_bytes_per_day=found.sent_bytes_per_second * DAY_S,
        join_seconds=found.join_seconds,
        least_memory=largest_need(run, hardware.memory[0], parts) if placed else None,
        fits=all(fitting) if placed else None,
        utilization=step.utilization if step else None,
        limit=step.limit if step else None,
        speedup=speedup,
        job_seconds=job_seconds(run, found.seconds, active, hardware),
        streams=all(fitting) and any(streams(run, part, memory) for part, memory in placed),
        model_seconds=download_seconds(run, hardware) + job_seconds(run, equal_s, active, hardware),
    )


def _to_check(parts: Sequence[Forecast], memory: Sequence[Memory]) -> list[tuple[Forecast, Memory]]:
    """Unless each part has a machine of its own, any machine may get any part."""
    if len(parts) == len(memory):
        return assigned(parts, memory)
    return list(itertools.product(parts, memory))


def _peak_bytes(run: RunSpec, parts: Sequence[Forecast], memory: Sequence[Memory]) -> int:
    """Return the most memory that a node uses, on the host and the GPU; 0 if that is unknown."""
    if peaks := [peak(run, part, each) for part, each in _to_check(parts, memory)]:
        return max(each.host_bytes + each.gpu_bytes for each in peaks)
    largest = max((part.memory_bytes + part.activation_bytes_max for part in parts), default=0)
    return program_bytes(run) + largest if largest else 0
