"""The sizes of the GPUs that a node would use. A child process finds out, so this one loads no torch."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import suppress
from typing import Final

from murmura.node.machine.host.gpus import has_driver
from murmura.swarm.hosting.device_names import ALL, device_names

_QUERY: Final = (sys.executable, "-P", "-m", "murmura.node.machine.host.gpu_memory")
_TIMEOUT_S: Final = 120.0
_first_readings: Final[dict[str, dict[str, int]]] = {}
"""For each `device` setting, the free bytes of its GPUs by name."""


def gpu_memory_bytes(wanted: str) -> int:
    """Return the least free memory among the GPUs of a `device` setting, or 0 if none would be used.

    On a machine with a GPU the first call takes seconds, so make it before the event loop starts.
    """
    return min(_free_bytes(wanted), default=0)


def device_count(wanted: str) -> int:
    """Return how many devices a `device` setting selects here."""
    return max(1, len(_free_bytes(wanted) if wanted == ALL else device_names(wanted)))


def selected_devices(wanted: str) -> list[str]:
    """Return a setting for each device of a `device` setting."""
    if wanted != ALL:
        return device_names(wanted)
    return list(_first_reading(wanted)) or [ALL]


def measure_free_bytes(wanted: str) -> tuple[int, ...]:
    """Return the free memory of each working GPU of a `device` setting. Takes seconds."""
    return tuple(_query(wanted).values())


def _free_bytes(wanted: str) -> tuple[int, ...]:
    return tuple(_first_reading(wanted).values())


def _first_reading(wanted: str) -> dict[str, int]:
    """One query also answers for each of its GPUs."""
    if wanted not in _first_readings:
        _first_readings[wanted] = _query(wanted)
        for device, size in _first_readings[wanted].items():
            _first_readings.setdefault(device, {device: size})
    return _first_readings[wanted]


def _query(wanted: str) -> dict[str, int]:
    if "cpu" in device_names(wanted) or not has_driver():
        return {}
    try:
        done = subprocess.run(
            [*_QUERY, wanted], capture_output=True, timeout=_TIMEOUT_S, check=True
        )
        return dict(json.loads(done.stdout.rpartition(b"\n")[2]))
    except (OSError, ValueError, subprocess.SubprocessError):
        return {}  # training and `murmura doctor` report the cause


def _main(wanted: str) -> None:
    from murmura.swarm.hosting.device import find_devices, free_bytes

    sizes = {}
    for device in find_devices(wanted):
        with suppress(RuntimeError):  # a broken GPU will not be used
            if device != "cpu":
                index = device.partition(":")[2]
                sizes[f"cuda:{index}" if index else device] = free_bytes(device)
    sys.stdout.write("\n" + json.dumps(sizes))


if __name__ == "__main__":
    _main(*sys.argv[1:])
