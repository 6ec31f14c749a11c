"""Benchmarks this machine's compute, hashing and disk for a run, without a node or the network."""

from __future__ import annotations

import hashlib
import importlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, cast

from murmura.node.errors import ConfigError, file_error
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.limits import cap_library_threads
from murmura.node.modes import info_of
from murmura.node.stored.forecast.memory import mapping_layers, room_for_activations, too_large_part
from murmura.node.stored.run.outline import with_outline
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.threads import load_torch
from murmura.swarm.runtime.measuring import Measured, rate
from murmura.swarm.runtime.system.calls import be_nice, flush

_BLOCK: Final = 8 << 20
_WRITTEN_BYTES: Final = 64 << 20
_HASH_S: Final = 0.5

Measure = Callable[..., Iterator[Measured]]


class TooLargeError(ConfigError):
    """This machine cannot hold what the benchmark would build."""


def measure(
    run: RunSpec, config: NodeConfig, *, folder: Path, seconds: float
) -> Iterator[Measured]:
    """Yield results as they come, in about `seconds` total. Raises ConfigError, PermissionRefusedError.

    Uses the thread count and niceness that a node would have. Loads torch.

    Args:
      folder: a directory on the disk that would hold the checkpoints.
    """
    if not info_of(run.mode).measure:
        raise ConfigError(f"the mode {run.mode} has no benchmark")
    be_nice(config.nice)
    cap_library_threads(config.compute_threads)
    began_s = time.monotonic()
    block = os.urandom(_BLOCK)
    hashes = rate(lambda: hashlib.sha256(block).digest(), _HASH_S)
    yield Measured("sha256, one core", hashes * _BLOCK / 1e6, "MB/s")
    yield Measured("disk, synchronous writes", _written_per_s(folder, block) / 1e6, "MB/s")
    yield from measure_mode(run, config, max(1.0, seconds - (time.monotonic() - began_s)))


def measure_mode(run: RunSpec, config: NodeConfig, seconds: float) -> Iterator[Measured]:
    """Yield this machine's throughput for the mode's workload. Raises ConfigError. Loads torch."""
    if shortfall := too_large_part(run, config):
        raise TooLargeError(
            f"too large to benchmark on this machine: {shortfall}",
            "`murmura plan RUN_FILE --tokens-per-second N --gpu-memory SIZE` plans for other"
            " machines without building the model",
        )
    load_torch(config.threads_per_device)
    info = info_of(run.mode)
    module, _, name = info.measure.partition(":")
    measure = cast("Measure", getattr(importlib.import_module(module), name))
    wanted: dict[str, object] = {"device": config.device} if info.takes_device else {}
    if info.takes_devices:  # a whole model, which trains as it would in this node
        wanted |= {"spare_bytes": room_for_activations(run, config), "speedups": config.speedups}
    try:
        with (
            with_outline(run, uses_token=config.may_use_hub_token or not config.join) as local,
            mapping_layers(local, config),
        ):
            yield from measure(local, config.data, seconds, **wanted)
    except DeviceError as error:
        raise ConfigError(str(error), "`--device auto` selects an available device") from error
    except DataError as error:
        raise ConfigError(str(error), "pass the location of the run's data with --data") from error


def _written_per_s(folder: Path, block: bytes) -> float:
    """Return the bytes per second for writing and syncing a file the size of a small checkpoint."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            began_s = time.monotonic()
            for _ in range(_WRITTEN_BYTES // len(block)):
                file.write(block)
            file.flush()
            flush(file.fileno())
            return _WRITTEN_BYTES / (time.monotonic() - began_s)
    except OSError as error:
        raise file_error(error, f"cannot write in {folder}") from error
