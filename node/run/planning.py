"""Forecasts a run on N machines in each applicable mode, from a benchmark or a stated speed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from murmura.node.errors import ConfigError
from murmura.node.host.config import NodeConfig
from murmura.node.host.limits import cap_library_threads
from murmura.node.modes import info_of
from murmura.node.run.bench import TooLargeError, measure_mode
from murmura.node.run.equivalents import in_other_modes
from murmura.node.run.forecast import Machine as Memory
from murmura.node.run.plan import (
    Plan,
    fit_machine,
    part_rates,
    plan,
    scaling_curve,
    useful_nodes,
    with_memory,
    with_shared_work,
)
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import Machine, Scaling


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


def plans(
    run: RunSpec,
    config: NodeConfig,
    *,
    nodes: int,
    upload_bytes_s: float,
    seconds: float,
    samples_per_second: float | None = None,
    memory: Memory | None = None,
) -> Planned:
    """Benchmark for about `seconds` in total, which loads torch, and forecast. Raises ConfigError.

    Args:
      samples_per_second: one machine's speed with the whole model. It replaces the benchmark, so
        neither the model nor the data is read.
      memory: of each machine.
    """
    if info_of(run.mode).load is None:
        raise ConfigError(f"there is no forecast for runs of mode {run.mode}")
    if run.data.is_scripted:
        raise ConfigError("there is no forecast for a model that a script trains")
    found = list(in_other_modes(run, nodes))
    possible = [other for other in found if isinstance(other, RunSpec)]
    impossible = [other for other in found if isinstance(other, str)]
    if samples_per_second is None:
        rates, left_out = _measure_modes(possible, config, seconds / 2)
        possible = [other for other in possible if other.mode in rates]
        impossible += left_out
    else:
        rates = {other.mode: part_rates(other, samples_per_second) for other in possible}
    alone = max(map(_whole_rate, rates.values()))
    shares_work = info_of(run.mode).shares_work(run)
    machine = Machine(1 / alone, 0.0, upload_bytes_s)
    if shares_work and samples_per_second is None:
        small = _measure_small_batch(run, config, seconds / 4)
        machine = fit_machine(small, (run.training.batch, rates[run.mode][0]), upload_bytes_s)
    planned = []
    for other in possible:
        wanted = info_of(other.mode).nodes_to_start(other)
        if wanted > nodes:
            impossible.append(f"{other.mode}: needs at least {wanted} machines")
            continue
        fixed = plan(other, nodes, rates[other.mode], alone=alone, upload_bytes_s=upload_bytes_s)
        shared = with_shared_work(fixed, other, machine, alone=alone)
        planned.append(with_memory(shared, other, memory))
    result = Planned(alone, tuple(planned), tuple(impossible))
    return _with_curve(result, run, nodes, machine) if shares_work else result


def _with_curve(result: Planned, run: RunSpec, nodes: int, machine: Machine) -> Planned:
    curve = scaling_curve(run, nodes, machine)
    result = replace(result, scaling=curve, useful_nodes=useful_nodes(curve))
    if (best_method := info_of(run.mode).best_method) is None:
        return result
    best = best_method(run, nodes, machine)
    if best.forecast.speedup <= curve[-1].speedup:
        return result
    return replace(result, better_method=best.name, better_method_scaling=best.forecast)


def _measure_modes(
    runs: Sequence[RunSpec], config: NodeConfig, seconds: float
) -> tuple[dict[str, tuple[float, ...]], list[str]]:
    """Return each part's speed by mode, and why modes are left out. The first mode must fit."""
    cap_library_threads(config.compute_threads)
    rates = {}
    left_out = []
    measured: dict[str, tuple[float, ...]] = {}
    for run in runs:
        how = info_of(run.mode).measure
        try:
            if how not in measured:
                measured[how] = tuple(found.value for found in measure_mode(run, config, seconds))
            rates[run.mode] = measured[how]
        except TooLargeError as error:
            if run is runs[0]:
                raise
            left_out.append(f"{run.mode}: {error.reason}")
        except ConfigError as error:  # such as an architecture that this mode cannot divide
            if run is runs[0]:
                raise
            left_out.append(f"{run.mode}: {error}")
    return _as_sample_rates(runs, rates), left_out


def _as_sample_rates(
    runs: Sequence[RunSpec], measured: dict[str, tuple[float, ...]]
) -> dict[str, tuple[float, ...]]:
    """A mode that measures a small piece of the model takes another's speed, or extrapolates."""
    rates = {mode: parts for mode, parts in measured.items() if not info_of(mode).sample_rate}
    whole = max(map(_whole_rate, rates.values()), default=0.0)
    for run in runs:
        if (extrapolate := info_of(run.mode).sample_rate) and run.mode in measured:
            rates[run.mode] = (whole or extrapolate(run, measured[run.mode][0]),)
    return rates


def _whole_rate(parts: Sequence[float]) -> float:
    return 1 / sum(1 / rate for rate in parts)


def _measure_small_batch(run: RunSpec, config: NodeConfig, seconds: float) -> tuple[int, float]:
    """Return the local batch of one of four machines, and the samples per second with it."""
    training = replace(run.training, batch=max(1, run.training.batch // 4))
    (measured,) = measure_mode(replace(run, training=training), config, seconds)
    return training.batch, measured.value
