"""Measures this machine's speed on a run and on its equivalents in other modes."""

from __future__ import annotations

from collections.abc import Sequence

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.limits import cap_library_threads
from murmura.node.modes import info_of
from murmura.node.stored.forecast.bench import TooLargeError, measure_mode
from murmura.node.stored.forecast.hardware import SampleRate
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.measuring import Measured


def measure_speed(
    runs: Sequence[RunSpec], config: NodeConfig, seconds: float
) -> tuple[SampleRate, list[str]]:
    """Benchmark for about `seconds`, which loads torch. Also return why modes are left out.

    Raises ConfigError if the first run cannot be measured.
    """
    measured, left_out = _measure_modes(runs, config, seconds / 2)
    values = {mode: tuple(part.value for part in parts) for mode, parts in measured.items()}
    rates = _as_sample_rates(runs, values)
    run = runs[0]
    if not info_of(run.mode).shares_work(run):
        return SampleRate(max(map(_whole_rate, rates.values())), rates), left_out
    (whole,) = measured[run.mode]
    return SampleRate(whole.value, rates, whole.overhead_share), left_out


def _measure_modes(
    runs: Sequence[RunSpec], config: NodeConfig, seconds: float
) -> tuple[dict[str, tuple[Measured, ...]], list[str]]:
    """Return each part's speed by mode, and why modes are left out. The first mode must fit."""
    cap_library_threads(config.compute_threads)
    rates = {}
    left_out = []
    measured: dict[str, tuple[Measured, ...]] = {}
    for run in runs:
        how = info_of(run.mode).measure
        try:
            if how not in measured:
                measured[how] = tuple(measure_mode(run, config, seconds))
            rates[run.mode] = measured[how]
        except TooLargeError as error:
            if run is runs[0]:
                raise
            left_out.append(f"{run.mode}: {error.reason}")
        except ConfigError as error:  # such as an architecture that this mode cannot divide
            if run is runs[0]:
                raise
            left_out.append(f"{run.mode}: {error}")
    return rates, left_out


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
