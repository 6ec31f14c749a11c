"""Virtual time for tests whose nodes compute in threads.

trio's `MockClock` would jump past every timeout while a thread computes, and the real clock makes
a test wait, and fail when the machine is busy. This clock advances with the CPU time of the process
and skips ahead while all its threads and child processes, such as a tokenizer, are idle. Use it with
the in-memory network only: it takes waiting for any other process for being idle.
"""

import os
import threading
import time
from contextlib import suppress

import trio

_POLL_S = 0.001
_SKIP_MAX_S = 0.025
"""Per poll. A thread's result may be on its way to the event loop, and must not arrive much later."""


def run(main, *arguments):
    """`trio.run` in virtual time."""
    clock = _CpuClock()
    return trio.run(main, *arguments, clock=clock, instruments=[clock])


class _CpuClock(trio.abc.Clock, trio.abc.Instrument):
    def start_clock(self):
        self._skipped_s = 0.0
        self._quiet = False
        """No task has run since the last poll, so no thread has delivered a result either."""

    def current_time(self):
        return time.process_time() + self._skipped_s

    def before_task_step(self, task):
        self._quiet = False

    def deadline_to_sleep_time(self, deadline):
        """trio calls this whenever no task is runnable."""
        if self._quiet and _others_sleep():
            self._skipped_s += max(0.0, min(deadline - self.current_time(), _SKIP_MAX_S))
        self._quiet = True
        return min(deadline - self.current_time(), _POLL_S)


def _others_sleep():
    """Ask the kernel: a thread that waits for a core or for the disk uses no CPU time, yet is busy."""
    this = f"/proc/self/task/{threading.get_native_id()}"
    return all(_is_idle(thread) for thread in _threads("self") if thread != this)


def _threads(process):
    """Yield the /proc directory of each thread of a process and of its descendants."""
    with suppress(OSError):  # it has ended
        threads = [f"/proc/{process}/task/{name}" for name in os.listdir(f"/proc/{process}/task")]
        yield from threads
        for thread in threads:
            for child in _read(f"{thread}/children").split():
                yield from _threads(int(child))


def _is_idle(thread):
    state = _read(f"{thread}/stat").rpartition(b") ")[2][:1]
    return state not in (b"R", b"D")  # runnable, or waiting for the disk


def _read(path):
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        return file.read(4096)
    return b""
