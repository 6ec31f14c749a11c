"""Virtual time for tests whose nodes compute in threads.

trio's `MockClock` would jump past every timeout while a thread computes, and the real clock makes
a test wait, and fail when the machine is busy. This clock advances with the CPU time of the process
and skips ahead while all threads are idle. Use it with the in-memory network only: it takes waiting
for another process or a socket for being idle.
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
        if self._quiet and _other_threads_sleep():
            self._skipped_s += max(0.0, min(deadline - self.current_time(), _SKIP_MAX_S))
        self._quiet = True
        return min(deadline - self.current_time(), _POLL_S)


def _other_threads_sleep():
    """Ask the kernel: a thread that waits for a core or for the disk uses no CPU time, yet is busy."""
    for thread in set(os.listdir("/proc/self/task")) - {str(threading.get_native_id())}:
        with suppress(OSError), open(f"/proc/self/task/{thread}/stat", "rb", buffering=0) as stat:
            if stat.read(64).rpartition(b") ")[2][:1] != b"S":
                return False
    return True
