"""A node's resource limits and usage: file descriptors, niceness, memory and threads.

Linux only, like the node. Values come from /proc, which takes microseconds and no dependency.
"""

from __future__ import annotations

import logging
import os
import platform
import resource
import time
from collections.abc import Iterator, MutableMapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

log = logging.getLogger(__name__)

_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_THREAD_VARIABLES: Final = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")


@dataclass(frozen=True, slots=True)
class Usage:
    """The total resource usage of the daemon and its children."""

    processes: int
    memory_bytes: int
    """Resident memory, with shared pages counted once per process, as in `top`."""
    cpu_seconds: float
    """User and system time since each process started."""


def raise_descriptor_limit() -> int:
    """Raise the soft limit of open files to the hard one, for us and our children, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (
            ValueError,
            OSError,
        ) as error:  # macOS reports an infinite hard limit it does not grant
            log.warning("open files stay limited to %d: %s", soft, error)
            return soft
    return hard


def descriptors_open() -> int:
    """How many descriptors this process has open."""
    return len(os.listdir("/proc/self/fd"))


def be_nice(nice: int) -> None:
    """Lower our priority to `nice`; children inherit it. Never raises it: that needs root."""
    missing = nice - os.getpriority(os.PRIO_PROCESS, 0)
    if missing > 0:
        os.nice(missing)


def cap_library_threads(threads: int, environ: MutableMapping[str, str] | None = None) -> None:
    """Limit the thread count of numeric libraries before they are imported.

    User settings take precedence. Children inherit the limit: the DHT process does no arithmetic.
    """
    environ = os.environ if environ is None else environ
    for name in _THREAD_VARIABLES:
        environ.setdefault(name, str(threads))


def usage() -> Usage:
    """Return the total usage of this process and its descendants."""
    return usage_of(os.getpid())


def usage_of(root: int) -> Usage:
    """Return the total usage of a process and its descendants, skipping any that exit meanwhile."""
    processes, pages, ticks = 0, 0, 0
    for pid in family(root):
        try:
            process_pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
            # Fields after the command name, which may itself hold spaces: state is the first.
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except (OSError, IndexError):
            continue
        processes += 1
        pages += process_pages
        ticks += int(fields[11]) + int(fields[12])
    return Usage(processes, pages * _PAGE_BYTES, ticks / _TICKS_PER_S)


def cores_busy(stat: Path = Path("/proc/stat")) -> float:
    """Return this machine's busy CPU seconds since boot over all cores, excluding steal time."""
    fields = stat.read_text().split("\n", 1)[0].split()[1:]
    ticks = [int(field) for field in fields[:8]]  # user nice system idle iowait irq softirq steal
    idle, waiting, stolen = ticks[3], ticks[4], ticks[7]
    return (sum(ticks) - idle - waiting - stolen) / _TICKS_PER_S


def on_battery(supplies: Path = Path("/sys/class/power_supply")) -> bool:
    """Return whether the machine runs on battery. Batteries of peripherals do not count."""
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


def family(pid: int) -> Iterator[int]:
    """Yield `pid` and its living descendants."""
    yield pid
    try:
        tasks = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return
    for task in tasks:
        try:
            children = Path(f"/proc/{pid}/task/{task}/children").read_text().split()
        except OSError:
            continue
        for child in children:
            yield from family(int(child))


class MemoryLimit:
    """Decides whether there is memory for more work, with hysteresis to avoid flapping."""

    RESUME_SHARE: Final = 0.9
    """Work is accepted again below this share of the limit."""

    def __init__(self, limit_bytes: int | None) -> None:
        self._limit_bytes = limit_bytes
        self._over = False

    def observe(self, memory_bytes: int) -> None:
        """Record a measurement, and log if the decision changes."""
        if self._limit_bytes is None:
            return
        share = memory_bytes / self._limit_bytes
        if not self._over and share > 1.0:
            self._over = True
            log.warning(
                "over the memory limit, no new work is taken: used_mb=%d limit_mb=%d",
                memory_bytes >> 20,
                self._limit_bytes >> 20,
            )
        elif self._over and share < self.RESUME_SHARE:
            self._over = False
            log.info("below the memory limit again: used_mb=%d", memory_bytes >> 20)

    @property
    def reason(self) -> str | None:
        """Why new work should be rejected, or None."""
        if not self._over or self._limit_bytes is None:
            return None
        return f"over the memory limit of {self._limit_bytes >> 20} MB"


def peak_resident_bytes() -> int:
    """Return this process's peak resident memory. `getrusage` would include its parent's."""
    return int(Path("/proc/self/status").read_bytes().partition(b"VmHWM:")[2].split()[0]) << 10


def processor() -> dict[str, Any]:
    """Return the CPU model, the usable cores and the date, as context for measurements."""
    model = platform.machine()
    try:
        for line in Path("/proc/cpuinfo").read_text("utf-8", "replace").splitlines():
            if line.startswith("model name"):
                model = line.partition(":")[2].strip()
                break
    except OSError:
        pass  # not everywhere; the architecture has to do
    return {
        "processor": model,
        "cores": len(os.sched_getaffinity(0)),
        "date": datetime.now(UTC).date().isoformat(),
    }


def process_age_s() -> float:
    """Seconds since this process was started, imports included."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    return time.clock_gettime(time.CLOCK_BOOTTIME) - int(fields[19]) / _TICKS_PER_S
