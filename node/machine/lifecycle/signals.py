"""Turns signals into requests to drain or to exit."""

from __future__ import annotations

import logging
import signal
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from murmura.node.machine.lifecycle.state import NodeLifecycle

log = logging.getLogger(__name__)

_ECHO_S: Final = 0.5
"""`timeout` signals its child and then its process group, so one request can arrive twice."""


async def watch_signals(
    lifecycle: NodeLifecycle,
    drain_s: float,
    wait: Callable[[float], Awaitable[None]] = trio.sleep,
    *,
    task_status: Any = trio.TASK_STATUS_IGNORED,
) -> None:
    """Drain on the first SIGTERM or SIGINT, and exit immediately on the second.

    A signal during a drain started by a notice or a command caps the remaining time at `drain_s`,
    all that the sender (kubelet, systemd) allows. `wait` measures that time and may extend it.

    SIGHUP from a closed terminal only ever drains, as it often arrives twice. nohup is respected.
    """
    numbers = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    first: tuple[int, float] | None = None
    async with trio.open_nursery() as nursery:
        with trio.open_signal_receiver(*numbers) as received:
            task_status.started()
            async for number in received:
                name = signal.Signals(number).name
                if not lifecycle.drain_asked.is_set() or lifecycle.waits_for_disk:
                    lifecycle.drain(name, drain_s)
                elif number == signal.SIGHUP:
                    continue
                elif first is not None:
                    if number != first[0] or trio.current_time() > first[1] + _ECHO_S:
                        lifecycle.leave(f"{name} again")
                else:
                    log.info("%s: %g s are left", name, drain_s)
                    nursery.start_soon(_leave_after, lifecycle, drain_s, name, wait)
                first = first or (number, trio.current_time())


async def _leave_after(
    lifecycle: NodeLifecycle, seconds: float, name: str, wait: Callable[[float], Awaitable[None]]
) -> None:
    await wait(seconds)
    lifecycle.leave(f"{name} {seconds:g} s ago")
