"""A quick measurement of this CPU's speed, without torch. `murmura plan` times the model itself."""

from __future__ import annotations

import functools
import time
import timeit
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import numpy as np

from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.swarm.runtime.hosting.speedups import BFLOAT16_CPU_FLAGS
from murmura.swarm.runtime.system.readings import cpu_flags

_SIDE: Final = 64
"""Products of this size stay on one thread."""
_MATRICES: Final = 8
_CALLS: Final = 32
_TRIALS: Final = 9
_HALF_SPEED_WIDTH: Final = 250
"""A model of this width trains at half the speed of its matrix products. Wider ones come closer."""
_SERIAL_SHARE: Final = 0.1
"""The part of a step that further threads are assumed not to shorten."""


def measured_node(config: NodeConfig, width: int) -> Hardware:
    """Like `Hardware.of_node`, with the measured speed if the node trains on its CPU."""
    hardware = Hardware.of_node(config)
    if not (isinstance(hardware.compute, FlopRate) and hardware.compute.is_cpu):
        return hardware
    cpu = measured_cpu(config.compute_threads, width, has_bfloat16=uses_cpu_bfloat16(config))
    return replace(hardware, compute=cpu)


def uses_cpu_bfloat16(config: NodeConfig) -> bool:
    return config.cpu_bfloat16 and bool(BFLOAT16_CPU_FLAGS & cpu_flags())


def measured_cpu(threads: int, width: int, *, has_bfloat16: bool = False) -> FlopRate:
    """Return the speed at which this many threads train a transformer of this width."""
    speedup = 1 / (_SERIAL_SHARE + (1 - _SERIAL_SHARE) / threads)
    flops = core_flops() * speedup * width / (width + _HALF_SPEED_WIDTH)
    return replace(FlopRate.of_cpu(threads), flops=(flops,), has_bfloat16=has_bfloat16)


@functools.cache
def core_flops() -> float:
    """Return one core's best FLOP/s. Takes some hundredths of a second."""
    return max(product_flops(time.perf_counter) for _ in range(_TRIALS))


def product_flops(clock: Callable[[], float]) -> float:
    """Return this thread's FLOP/s in a few milliseconds of float32 matrix products."""
    left, right, product = np.ones((3, _MATRICES, _SIDE, _SIDE), np.float32)
    multiply = functools.partial(np.matmul, left, right, out=product)
    seconds = timeit.timeit(multiply, timer=clock, number=_CALLS)
    return _CALLS * _MATRICES * 2 * _SIDE**3 / seconds
