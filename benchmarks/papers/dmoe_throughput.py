"""Learning@home (arXiv:2002.04013): throughput against latency, beside model parallelism.

The authors' code compares 64 trainers with a baseline that has one batch in flight. Here both
systems run with each number of batches in flight. A daemon has only `moe.microbatches` in flight, so
its figure is that of as many trainers.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from statistics import mean
from typing import Any, Final

from benchmarks.papers.emulated_hosts import Load, dmoe, model_parallel
from murmura.protocols.moe.settings import MoeSpec
from testkit.world.system import simulate

_SYSTEMS: Final = {"dmoe": dmoe, "model_parallel": model_parallel}
_DAEMON: Final = MoeSpec().microbatches
_IN_FLIGHT: Final = (1, _DAEMON, 16, 64)
_ROUND_TRIPS_MS: Final = (0, 100, 200)


def measure(seeds: Sequence[int]) -> dict[str, Any]:
    curves = {
        (system, in_flight): {
            ms: batches_per_s(system, Load(in_flight=in_flight, round_trip_s=ms / 1000), seeds)
            for ms in _ROUND_TRIPS_MS
        }
        for system in _SYSTEMS
        for in_flight in _IN_FLIGHT
    }
    kept = {case: curve[200] / curve[0] for case, curve in curves.items()}
    return {
        "dmoe_throughput_at_200ms": kept["dmoe", 64],
        "daemon_throughput_at_200ms": kept["dmoe", _DAEMON],
        "model_parallel_throughput_at_200ms": kept["model_parallel", 1],
        "pipelined_throughput_at_200ms": kept["model_parallel", 64],
        "dmoe_throughput": [
            {"system": system, "in_flight": in_flight, "batches_per_s_by_ms": curve}
            for (system, in_flight), curve in curves.items()
        ],
    }


def batches_per_s(system: str, load: Load, seeds: Sequence[int]) -> float:
    return round(mean(simulate(partial(_SYSTEMS[system], load), seed) for seed in seeds), 3)
