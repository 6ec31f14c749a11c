"""A node's resource limits and usage: file descriptors, memory and threads."""

from __future__ import annotations

import logging
import os
import resource
from collections.abc import MutableMapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import psutil

from murmura.swarm.runtime.system.calls import usable_cores
from murmura.swarm.runtime.system.readings import cpu_model, family

log = logging.getLogger(__name__)

_DESCRIPTOR_LIMITS: Final = (65_536, 10_240)
"""Tried after the hard limit, which macOS reports as infinite but does not grant."""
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
    """Raise the soft limit of open files as far as allowed, for us and our children, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return soft
    for limit in (hard, *(limit for limit in _DESCRIPTOR_LIMITS if limit > soft)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return limit
    log.warning("open files stay limited to %d", soft)
    return soft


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
    processes = 0
    memory_bytes = 0
    cpu_seconds = 0.0
    for pid in family(root):
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            memory = process.memory_info()
            times = process.cpu_times()
            processes += 1
            memory_bytes += memory.rss
            cpu_seconds += times.user + times.system
    return Usage(processes, memory_bytes, cpu_seconds)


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


def processor() -> dict[str, Any]:
    """Return the CPU model, the usable cores and the date, as context for measurements."""
    return {
        "processor": cpu_model(),
        "cores": usable_cores(),
        "date": datetime.now(UTC).date().isoformat(),
    }
