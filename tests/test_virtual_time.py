"""The clock of the in-memory tests."""

import subprocess
import sys
import time
from functools import partial

import trio

from testkit import virtual_time


def test_waiting_passes_without_using_as_much_cpu_time():
    async def main():
        started_s, cpu_s = trio.current_time(), time.process_time()
        await trio.sleep(10)
        assert trio.current_time() - started_s >= 10 > 2 * (time.process_time() - cpu_s)

    virtual_time.run(main)


def test_a_timeout_does_not_expire_early_while_a_thread_computes():
    def compute():
        until_s = time.thread_time() + 0.5
        while time.thread_time() < until_s:
            pass

    async def main():
        started_s = trio.current_time()
        await trio.to_thread.run_sync(compute)
        assert 0.5 <= trio.current_time() - started_s < 1.5

    virtual_time.run(main)


def test_time_does_not_skip_while_a_child_process_computes():
    program = "import time\nwhile time.process_time() < 1: pass"
    compute = partial(subprocess.run, [sys.executable, "-c", program], check=True)

    async def main():
        started_s, cpu_s = trio.current_time(), time.process_time()
        await trio.to_thread.run_sync(compute)
        assert trio.current_time() - started_s - (time.process_time() - cpu_s) < 1

    virtual_time.run(main)
