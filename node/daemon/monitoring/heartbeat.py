"""Logs a status line once a minute, and samples the measurements for `status` more often."""

from __future__ import annotations

import logging
from typing import Final

import trio

from murmura.node.daemon.monitoring.liveness import alive_problem
from murmura.node.daemon.monitoring.status import one_line, unhealthy_reasons
from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.files import leave_deleted_folder
from murmura.node.machine.host.limits import usage
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.machine.host.systemd import Supervisor
from murmura.protocols.founding import ADMISSION, MODEL_HOLDER
from murmura.protocols.member.health import GRACE_S, Facts
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.swarm.runtime.hosting.progress import chunks_done

log = logging.getLogger(__name__)

MEASURE_EVERY_S: Final = 10.0
"""Also bounds the memory limit's reaction time. Reading /proc for three processes takes ~1 ms."""
LINE_EVERY: Final = 6
"""Measurements per log line: one line a minute."""


LOOK_EVERY_S: Final = 1.0
"""Interval between training health checks, which cost a few comparisons."""
_HOLDER_LOOKS: Final = 5
"""Checks until a wait for the model is logged. A new node needs a moment to find the members."""


async def watch_health(participation: Participation) -> None:
    """Log whenever training becomes unhealthy, recovers or lacks a model, until cancelled."""
    machine = participation.machine
    unhealthy = False
    chunks = chunks_done()
    holder_looks = 0
    while True:
        progress = participation.progress()
        lacks_holder = (progress.waiting_for or "").startswith((MODEL_HOLDER, ADMISSION))
        holder_looks = holder_looks + 1 if lacks_holder else 0
        if holder_looks == _HOLDER_LOOKS:
            log.warning("waiting for %s", progress.waiting_for)
        participation.curves.take(trio.current_time() - machine.started_s, progress)
        is_loading = progress.step is None and chunks_done() != chunks
        chunks = chunks_done()
        if participation.training:
            facts = Facts(
                step=progress.step,
                samples_trained=progress.samples_trained,
                complete=progress.steps is not None and progress.step == progress.steps,
                leaving=not machine.lifecycle.takes_work,
                resting=progress.resting,
                computing=is_loading
                or (machine.long_task() is not None and machine.stalled_seconds() < GRACE_S),
                loading=not (progress.in_run or progress.waiting_for)
                and machine.lifecycle.snapshot.state is LifecycleState.SYNCING,
                waiting_for=progress.waiting_for,
            )
            participation.health.observe(trio.current_time(), facts)
        problems = unhealthy_reasons(participation)
        if problems and not unhealthy:
            log.warning("unhealthy: %s; see `murmura status`", "; ".join(problems))
            machine.duplicate.look()
        elif unhealthy and not problems:
            log.info("healthy again", extra=DISPLAY)
        unhealthy = bool(problems)
        await trio.sleep(LOOK_EVERY_S)


async def beat(participation: Participation, supervisor: Supervisor) -> None:
    """Measure, feed the watchdog, and log, until cancelled."""
    machine = participation.machine
    count = 0
    while True:
        leave_deleted_folder(machine.paths.state_dir)
        machine.usage = usage()
        machine.memory.observe(machine.usage.memory_bytes)
        if not alive_problem(machine):
            supervisor.alive()
        supervisor.status(one_line(participation))
        if count % LINE_EVERY == 0 and count:
            log.info(
                "heartbeat: %s memory_mb=%d loop_lag_p99_ms=%.1f",
                one_line(participation),
                machine.usage.memory_bytes >> 20,
                machine.lag.read().p99_ms,
            )
        count += 1
        await trio.sleep(MEASURE_EVERY_S)
