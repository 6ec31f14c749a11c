"""The simulated operating system: clocks, entropy, blocking calls and the cost of computing.

The standard library, trio and torch are patched, but no function of Murmura. The patches and the tasks of
killed processes cannot be undone, so each simulation runs in a forked child.
"""

from __future__ import annotations

import gc
import math
import multiprocessing
import os
import queue
import random
import select
import signal
import socket
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar, cast

import torch
import trio
import trio.testing

from murmura.swarm.inputs.huggingface import packing
from testkit.world import processes, threads

T = TypeVar("T")
START_UNIX_S: Final = 1_801_439_760.0
"""Four minutes before the end of a month, in UTC, so that traffic allowances are renewed."""
CLOCKS_AHEAD_S: Final[dict[str, float]] = {}
"""By how much each machine's wall clock is wrong."""
_READING_S: Final = 1e-4
"""The time between two readings of a clock by one thread, so that no duration is zero."""
_INFERENCE_SHARE: Final = 0.05
_HUNG_S: Final = 1000.0
"""In real time. A thread may block on something that is not simulated."""


def simulate(main: Callable[[], Awaitable[T]], seed: int) -> T:
    """Return `await main()` from a child process. If it raises, raise AssertionError with its trace."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    if (child := os.fork()) == 0:
        _run_child(main, seed, sender)
    sender.close()
    try:
        result, failure = receiver.recv() if receiver.poll(_HUNG_S) else (None, "it hangs")
    finally:
        receiver.close()
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    if failure:
        raise AssertionError(failure)
    return cast("T", result)


def _run_child(main: Callable[[], Awaitable[Any]], seed: int, sender: Connection) -> NoReturn:
    async def report() -> None:
        threads.install()  # only now: trio's own lock must be a real one
        trio.to_thread.current_default_thread_limiter().total_tokens = math.inf
        try:
            sender.send((await main(), ""))
        except BaseException:  # noqa: BLE001 - the parent raises it
            sender.send((None, traceback.format_exc()))
        os._exit(0)

    try:
        gc.freeze()
        gc.set_threshold(50_000)
        clock = trio.testing.MockClock(autojump_threshold=0)
        _install_entropy(seed)
        _install_clocks(clock)
        _install_sockets()
        _install_computing(clock)
        processes.install()
        trio.run(report, clock=clock, instruments=[processes.Scheduler()])
    finally:
        traceback.print_exc()
        os._exit(1)


def _install_entropy(seed: int) -> None:
    os.urandom = random._urandom = random.Random(f"entropy {seed}").randbytes
    random.seed(seed)
    torch.manual_seed(seed)
    # trio's hooks for a seeded scheduler, which pytest-trio uses too.
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio._core._run._r = random.Random(seed)


def _install_clocks(clock: trio.testing.MockClock) -> None:
    last = threading.local()
    touch = Path.touch

    def unix_s() -> float:
        process = processes.CURRENT.get()
        ahead_s = CLOCKS_AHEAD_S.get(process.name, 0.0) if process else 0.0
        return START_UNIX_S + clock.current_time() + ahead_s

    def read() -> float:
        step_s = _READING_S if threads.is_thread() else 1e-9
        last.reading_s = max(clock.current_time(), getattr(last, "reading_s", 0.0)) + step_s
        return float(last.reading_s)

    def virtual_touch(path: Path, **options: Any) -> None:
        touch(path, **options)
        os.utime(path, (unix_s(), unix_s()))

    time.monotonic = time.perf_counter = threading._time = queue.time = read
    time.time = unix_s  # noqa: TID251
    time.process_time = lambda: 0.0
    time.sleep = lambda seconds: threads.wait(trio.sleep, seconds)
    Path.touch = virtual_touch
    os.environ["TZ"] = "UTC"
    time.tzset()


def _install_sockets() -> None:
    """Commands wait for the control socket in virtual time, and a dead process's sockets close."""
    receive = socket.socket.recv
    accept = socket.socket.accept
    listen = socket.socket.listen

    def virtual_select(read: Sequence[Any], write: Any, other: Any, timeout_s: float) -> Any:
        return [each for each in read if threads.wait(_is_readable, each, timeout_s)], [], []

    def virtual_receive(sock: socket.socket, *arguments: int) -> bytes:
        if (timeout_s := sock.gettimeout()) and not threads.wait(_is_readable, sock, timeout_s):
            raise TimeoutError
        return receive(sock, *arguments)

    def owned_accept(sock: socket.socket) -> Any:
        accepted, address = accept(sock)
        _close_at_exit(accepted)
        return accepted, address

    def owned_listen(sock: socket.socket, *backlog: int) -> None:
        listen(sock, *backlog)
        _close_at_exit(sock)

    select.select = virtual_select
    socket.socket.recv = virtual_receive
    socket.socket.accept = owned_accept
    socket.socket.listen = owned_listen


async def _is_readable(sock: socket.socket, timeout_s: float) -> bool:
    with trio.move_on_after(timeout_s) as waiting:
        await trio.lowlevel.wait_readable(sock)
    return not waiting.cancelled_caught


def _close_at_exit(sock: socket.socket) -> None:
    def close() -> None:
        if sock.fileno() != -1:
            trio.lowlevel.notify_closing(sock)
            sock.close()

    if process := processes.CURRENT.get():
        process.resources.callback(close)


def _install_computing(clock: trio.testing.MockClock) -> None:
    """Every layer of every mode's model calls attention, so that is where time passes.

    A backward pass takes no further time. It is work too, and may begin long after the last
    attention, because a mixture waits for its experts in between.
    """
    attention = torch.nn.functional.scaled_dot_product_attention
    backward = torch.autograd.backward

    def note_work(*_: object) -> None:
        if process := processes.CURRENT.get():
            process.computed_s = clock.current_time()

    async def compute(process: processes.Process, sequences: int, is_training: bool) -> None:
        process.computed_s = trio.current_time()
        if is_training:
            process.trained_s = trio.current_time()
        await trio.sleep((1.0 if is_training else _INFERENCE_SHARE) * sequences * process.layer_s)

    def timed_attention(query: torch.Tensor, *arguments: Any, **options: Any) -> torch.Tensor:
        if (process := processes.CURRENT.get()) and process.layer_s:
            threads.wait(compute, process, len(query), torch.is_grad_enabled())
        output = attention(query, *arguments, **options)
        if output.grad_fn is not None:
            output.grad_fn.register_prehook(note_work)
        return output

    def noted_backward(*arguments: Any, **options: Any) -> None:
        note_work()
        backward(*arguments, **options)

    torch.set_num_threads(1)
    torch.nn.functional.scaled_dot_product_attention = timed_attention
    torch.autograd.backward = noted_backward
    packing._MASKED_TOKENS_MAX = 0  # otherwise short rows would not call it
