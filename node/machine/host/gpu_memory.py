"""The sizes of the GPUs that a node would use. A child process finds out, so this one loads no torch."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Final

from murmura.node.machine.host.gpus import has_driver
from murmura.swarm.runtime.hosting.device_names import ALL, device_names

_QUERY: Final = (sys.executable, "-P", "-m", "murmura.node.machine.host.gpu_memory")
_TIMEOUT_S: Final = 120.0
_first_readings: Final[dict[str, dict[str, Reading]]] = {}
"""For each `device` setting, its GPUs by name."""


@dataclass(frozen=True, slots=True)
class Reading:
    free_bytes: int
    """0 if other programs leave too little even to test the GPU."""
    total_bytes: int = sys.maxsize
    """No run is refused for an unknown size."""
    uuid: str = ""
    product: str = ""


def gpu_memory_bytes(wanted: str) -> int:
    """Return the least free memory among the GPUs of a `device` setting, or 0 if none would be used.

    On a machine with a GPU the first call takes seconds, so make it before the event loop starts.
    """
    return min(_free_bytes(wanted), default=0)


def gpu_total_bytes(wanted: str) -> int:
    """Like `gpu_memory_bytes`, if no other program were running."""
    return min((gpu.total_bytes for gpu in _first_reading(wanted).values()), default=0)


def gpu_products(wanted: str) -> list[str]:
    """Return the product names of a setting's GPUs, even if other programs fill them."""
    return [gpu.product for gpu in _first_reading(wanted).values()]


def known_uuids(wanted: str) -> list[str]:
    """Return the UUIDs of a setting's GPUs, as far as an earlier call has found them."""
    return [gpu.uuid for gpu in _first_readings.get(wanted, {}).values() if gpu.uuid]


def device_count(wanted: str) -> int:
    """Return how many devices a `device` setting selects here."""
    return max(1, len(_free_bytes(wanted) if wanted == ALL else device_names(wanted)))


def selected_devices(wanted: str) -> list[str]:
    """Return a setting for each device of a `device` setting."""
    if wanted != ALL:
        return device_names(wanted)
    return list(_usable(_first_reading(wanted))) or [ALL]


def measure_free_bytes(wanted: str) -> tuple[int, ...]:
    """Return the free memory of each working GPU of a `device` setting. Takes seconds."""
    return tuple(_usable(_query(wanted)).values())


def _free_bytes(wanted: str) -> tuple[int, ...]:
    return tuple(_usable(_first_reading(wanted)).values())


def _usable(readings: dict[str, Reading]) -> dict[str, int]:
    return {name: gpu.free_bytes for name, gpu in readings.items() if gpu.free_bytes}


def _first_reading(wanted: str) -> dict[str, Reading]:
    """One query also answers for each of its GPUs."""
    if wanted not in _first_readings:
        _first_readings[wanted] = _query(wanted)
        for device, gpu in _first_readings[wanted].items():
            _first_readings.setdefault(device, {device: gpu})
    return _first_readings[wanted]


def _query(wanted: str) -> dict[str, Reading]:
    if "cpu" in device_names(wanted) or not has_driver():
        return {}
    try:
        done = subprocess.run(
            [*_QUERY, wanted], capture_output=True, timeout=_TIMEOUT_S, check=True
        )
        return _parsed(done.stdout.decode(errors="replace"))
    except (OSError, ValueError, subprocess.SubprocessError):
        return {}  # training and `murmura doctor` report the cause


def _parsed(output: str) -> dict[str, Reading]:
    """Read the last line, because libraries may have printed others. Raises ValueError."""
    readings = json.loads(output.rpartition("\n")[2])
    return {name: Reading(**fields) for name, fields in readings.items()}


def _main(wanted: str) -> None:
    from murmura.swarm.runtime.hosting import device
    from murmura.swarm.runtime.hosting.errors import DeviceError

    working = []
    with suppress(DeviceError):
        working = [gpu for gpu in device.find_devices(wanted) if gpu != "cpu"]
    readings = {}
    for gpu in working or filter(None, [device.choice.full]):
        with suppress(RuntimeError):  # a broken GPU will not be used
            free = device.free_bytes(gpu) if working else 0
            total, uuid = device.size_and_uuid(gpu)
            reading = Reading(free, total, uuid, device.product_name(gpu))
            readings[f"cuda:{gpu.partition(':')[2]}"] = asdict(reading)
    sys.stdout.write("\n" + json.dumps(readings))


if __name__ == "__main__":
    _main(*sys.argv[1:])
