"""Readings of the machine and its processes: from psutil, unless Linux has a better source."""

from __future__ import annotations

import platform
import resource
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

_FIRST_PROCESS = Path("/proc/1/environ")


def total_memory_bytes() -> int:
    return int(psutil.virtual_memory().total)


def available_memory_bytes() -> int:
    """Return the memory that programs can take without swapping."""
    return int(psutil.virtual_memory().available)


def resident_bytes() -> int:
    return int(psutil.Process().memory_info().rss)


def resident_bytes_of(pid: int) -> int:
    """Return another process's resident memory; 0 if it has ended."""
    with suppress(psutil.Error, OSError):
        return int(psutil.Process(pid).memory_info().rss)
    return 0


def peak_resident_bytes() -> int:
    """Return this process's peak resident memory. On Linux, `getrusage` would include its parent's."""
    with suppress(OSError):
        status = Path("/proc/self/status").read_bytes()
        return int(status.partition(b"VmHWM:")[2].split()[0]) << 10
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # bytes on macOS


def descriptors_open() -> int:
    """Return how many descriptors this process has open."""
    return int(psutil.Process().num_fds())


def process_age_s() -> float:
    """Return the seconds since this process was started, imports included."""
    if (boot := getattr(time, "CLOCK_BOOTTIME", None)) is None:
        now_s = time.clock_gettime(time.CLOCK_REALTIME)
    else:  # psutil counts from a boot time in whole seconds
        now_s = psutil.boot_time() + time.clock_gettime(boot)
    return float(now_s - psutil.Process().create_time())


def is_alive(pid: int) -> bool:
    """A zombie does not count as alive."""
    with suppress(psutil.Error):
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    return False


def family(pid: int) -> Iterator[int]:
    """Yield `pid` and its descendants."""
    yield pid
    if Path("/proc/thread-self/children").exists():  # psutil would read every process
        for child in _listed_children(pid):
            yield from family(child)
    else:
        with suppress(psutil.Error):
            yield from (child.pid for child in psutil.Process(pid).children(recursive=True))


def _listed_children(pid: int) -> Iterator[int]:
    with suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                yield from map(int, (task / "children").read_text().split())


def cores_busy() -> float:
    """Return this machine's busy CPU seconds since boot over all cores, excluding steal time."""
    times = psutil.cpu_times()
    return sum(getattr(times, kind, 0.0) for kind in ("user", "nice", "system", "irq", "softirq"))


def on_battery(supplies: Path = Path("/sys/class/power_supply")) -> bool:
    """Return whether the machine runs on battery. On Linux, psutil would count a mouse's."""
    if not supplies.is_dir():
        with suppress(OSError):
            return (battery := psutil.sensors_battery()) is not None and not battery.power_plugged
    return any(
        _fact(supply, "type") == "Battery"
        and _fact(supply, "scope") != "Device"
        and _fact(supply, "status") == "Discharging"
        for supply in supplies.glob("*")
    )


def _fact(supply: Path, name: str) -> str:
    try:
        return (supply / name).read_text("ascii", "replace").strip()
    except OSError:
        return ""


def cpu_model() -> str:
    """Return the CPU's name, or else its architecture."""
    return _cpu_info("model name") or platform.machine()


def cpu_flags() -> frozenset[str]:
    """Return the features that Linux lists for an x86 CPU; none on other machines."""
    return frozenset(_cpu_info("flags").split())


def _cpu_info(key: str) -> str:
    with suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text("utf-8", "replace").splitlines():
            if line.startswith(key):
                return line.partition(":")[2].strip()
    return ""


def first_process_environ() -> dict[str, str]:
    """Return the variables of process 1, if they are readable."""
    try:
        entries = _FIRST_PROCESS.read_text("ascii", "replace").split("\0")
    except OSError:
        return {}
    return dict(entry.partition("=")[::2] for entry in entries)
