"""The data behind `murmura status`. `protocols.status` declares its keys.

Everything comes from memory, so a response takes a millisecond however busy the node is.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

import trio

from murmura.node.daemon.amendments.service import Amendments
from murmura.node.daemon.devices.service import Devices
from murmura.node.daemon.monitoring.liveness import alive_problem
from murmura.node.daemon.monitoring.result import result_of
from murmura.node.daemon.monitoring.sources import data_name, model_name
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.mode_duty import DutyService
from murmura.node.daemon.training.service import FINAL_EVALUATION
from murmura.node.errors import LostError, NodeError
from murmura.node.machine.host.logs import utc_text
from murmura.node.machine.machine import Machine
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.shown import counted, duration, figure_text
from murmura.protocols.status.node import (
    ComputingStatus,
    LifeStatus,
    LimitsStatus,
    NetworkStatus,
    NodeStatus,
    ResourcesStatus,
    RunStatus,
)
from murmura.protocols.wire.replies import SOFTWARE_VERSION
from murmura.swarm.mode import Progress
from murmura.swarm.runtime.hosting.schedule import learning_rate
from murmura.swarm.runtime.system.readings import descriptors_open

SCHEMA_VERSION: Final = 1
"""Incremented when a key changes meaning or is removed, but not when one is added."""
JOINING_IS_FINE_S: Final = 60.0
"""A node that has been looking for peers for longer than this is reported unhealthy."""


def build_status(participation: Participation, *, now_unix_s: float) -> NodeStatus:
    """Return the whole status of a running node."""
    machine = participation.machine
    problems = unhealthy_reasons(participation)
    return {
        "schema_version": SCHEMA_VERSION,
        "time": utc_text(now_unix_s),
        "healthy": not problems,
        "unhealthy_reasons": problems,
        "node": {
            "peer_id": str(machine.peer_id),
            "name": machine.config.name or None,
            "version": SOFTWARE_VERSION,
            "pid": os.getpid(),
            "started": utc_text(machine.started_unix_s),
            "uptime_seconds": round(trio.current_time() - machine.started_s, 1),
            "addresses": list(machine.host.addresses()),
            "state_dir": str(machine.paths.state_dir),
        },
        "life": _lifecycle(machine, now_unix_s),
        "run": _run(participation),
        "computing": _computing(machine),
        "network": _network(participation, now_unix_s),
        "resources": _resources(participation),
        "limits": _limits(machine),
        "services": machine.services.status(),
    }


def last_status(participation: Participation, failure: NodeError | None) -> NodeStatus:
    """Return the status of a node that has drained and exits. Only what it failed at is a problem."""
    status = build_status(participation, now_unix_s=participation.machine.clock.unix_s())
    unsaved = participation.checkpoints.unsaved
    errors = filter(None, (failure, LostError(unsaved) if unsaved else None))
    problems = ["; ".join(filter(None, (error.reason, error.hint))) for error in errors]
    status["life"]["state"] = LifecycleState.LEFT.value
    return {**status, "healthy": not problems, "unhealthy_reasons": problems}


def unhealthy_reasons(participation: Participation) -> list[str]:
    """Return the reasons why this node needs attention; empty if healthy (protocols.member.health).

    Used for status, exit codes and logs. The watchdog is less strict: see node.daemon.monitoring.liveness.
    """
    machine = participation.machine
    progress = participation.progress()
    is_scoring = progress.waiting_for == FINAL_EVALUATION
    amendments = machine.services.find(Amendments)
    holding = machine.services.find(DutyService)
    reasons = [
        reason
        for reason in (
            None if progress.finished or is_scoring else _peers_problem(machine),
            alive_problem(machine),
            machine.memory.reason,
            machine.skew.problem,
            machine.duplicate.problem,
            machine.lifecycle.delay,
            participation.checkpoints.problem,
            machine.banning.problem,
            participation.allowlist.problem,
            holding.duty.problem if holding else None,
            amendments.problem if amendments else None,
        )
        if reason
    ]
    reasons += progress.problems
    reasons += filter(None, [participation.health.problem(trio.current_time())])
    reasons += [
        f"service {member.service.name} is down: {member.last_error}"
        for member in machine.services.members
        if not member.up and member.last_error
    ]
    devices = machine.services.find(Devices)
    # A problem of the whole run would be repeated for each device.
    return reasons or (devices.problems() if devices else [])


def _peers_problem(machine: Machine) -> str | None:
    state = machine.lifecycle.snapshot.state
    if state is LifecycleState.ISOLATED:
        return f"isolated: alone for {duration(machine.lifecycle.alone_seconds or 0.0)}"
    if state is LifecycleState.JOINING and machine.lifecycle.since_seconds > JOINING_IS_FINE_S:
        return f"joining for {machine.lifecycle.since_seconds:.0f} s"
    return None


def one_line(participation: Participation) -> str:
    """Summarize for the heartbeat and for `systemctl status`."""
    snapshot = participation.machine.lifecycle.snapshot
    problems = unhealthy_reasons(participation)
    unhealthy = f"; unhealthy: {'; '.join(problems)}" if problems else ""
    training = "".join(f", {fact}" for fact in _training_facts(participation.progress()))
    return f"{snapshot.state} ({snapshot.reason}), {_peers_text(participation.machine)}{training}{unhealthy}"


def _peers_text(machine: Machine) -> str:
    """Describe the peer count, or how long the node has been alone."""
    alone_s = machine.lifecycle.alone_seconds
    if alone_s is None:
        return counted(machine.lifecycle.snapshot.peers, "peer")
    return f"alone since {utc_text(machine.clock.unix_s() - alone_s)}"


def _training_facts(progress: Progress) -> Iterator[str]:
    """Yield the known training progress as readable phrases."""
    if progress.step is not None:
        yield f"step {progress.step}" + (f" of {progress.steps}" if progress.steps else "")
    if progress.loss is not None:
        yield f"loss {progress.loss:.4g}"
    if progress.finished:
        yield "finished: `murmura export PATH` writes the model"
    elif progress.samples_per_second is not None:
        yield f"{figure_text(progress.samples_per_second)} samples/s"


def _lifecycle(machine: Machine, now_unix_s: float) -> LifeStatus:
    snapshot = machine.lifecycle.snapshot
    since_seconds = machine.lifecycle.since_seconds
    return {
        "state": snapshot.state.value,
        "reason": snapshot.reason,
        "since": utc_text(now_unix_s - since_seconds),
        "since_seconds": round(since_seconds, 1),
        "saving": machine.overtime.is_saving(),
        "delay": machine.lifecycle.delay or None,
    }


def _computing(machine: Machine) -> ComputingStatus | None:
    if (task := machine.long_task()) is None:
        return None
    return {
        "seconds": round(task.seconds, 1),
        "layers_computed": task.layers_computed,
        "direction": task.direction,
        "layer": task.layer,
        "layers": task.layers,
    }


def _run(participation: Participation) -> RunStatus:
    membership = participation.membership
    unit = participation.contributions.unit
    run = membership.spec
    left_s = participation.curves.seconds_left
    state_dir = participation.machine.paths.state_dir
    place = participation.transfers.data_place
    reported = participation.reported_data
    return {
        "run_id": str(membership.run_id),
        "name": run.name if run else None,
        "mode": run.mode if run else None,
        "model": model_name(run, state_dir) if run else None,
        "data": data_name(run, place, state_dir, reported=reported) if run else None,
        "steps": run.training.steps if run and not run.data.is_scripted else None,
        "private": membership.run_key is not None,
        "seconds_left": None if left_s is None else round(left_s),
        "tokens_per_sample": unit.per_sample if unit.name == "tokens" else None,
        "learning_rate": _learning_rate(participation),
        "applying": participation.applying,
        "result": result_of(participation),
    }


def _learning_rate(participation: Participation) -> float | None:
    """Return the schedule's rate, which a mode may scale. A script has its own schedule."""
    run = participation.membership.spec
    step = participation.progress().step
    if run is None or run.data.is_scripted or step is None or step >= run.training.steps:
        return None
    return learning_rate(run.optimizer, step=step, steps=run.training.steps)


def _network(participation: Participation, now_unix_s: float) -> NetworkStatus:
    machine = participation.machine
    alone_s = machine.lifecycle.alone_seconds
    skew_s = machine.skew.seconds
    return {
        "peers": machine.lifecycle.snapshot.peers,
        "names": {str(peer): name for peer, name in participation.names.known.items()},
        "alone_since": None if alone_s is None else utc_text(now_unix_s - alone_s),
        "transport": machine.network.transport_status(),
        "reachable": machine.reach.way.value if machine.reach.way else None,
        "reachable_through": machine.reach.relays,
        "no_way_in": machine.reach.no_way_in,
        "relayed_peers": sorted(map(str, machine.network.relayed_peers())),
        "relay": machine.relay.status(),
        "clock_skew_seconds": None if skew_s is None else round(skew_s, 3),
        "streams_served": machine.guard.streams_open,
        "streams_refused": machine.guard.streams_refused,
        "bytes_held": machine.guard.bytes_held,
        "sent_bytes": machine.rates.sent_bytes,
        "received_bytes": machine.rates.received_bytes,
        "faults": sum(machine.guard.faults().values()),
        "http": None if machine.http is None else machine.http.status(),
    }


def _resources(participation: Participation) -> ResourcesStatus:
    machine = participation.machine
    lag = machine.lag.read()
    usage = machine.usage
    training = participation.training
    return {
        "memory_bytes": usage.memory_bytes if usage else None,
        "cpu_seconds": round(usage.cpu_seconds, 2) if usage else None,
        "processes": usage.processes if usage else None,
        "descriptors": descriptors_open(),
        "loop_lag_p50_ms": round(lag.p50_ms, 3),
        "loop_lag_p99_ms": round(lag.p99_ms, 3),
        "loop_lag_max_ms": round(lag.max_ms, 3),
        "loop_lag_samples": lag.samples,
        "stalled_seconds": round(machine.stalled_seconds(), 1),
        "task_seconds": round(training.task_seconds, 1) if training else 0.0,
    }


def _limits(machine: Machine) -> LimitsStatus:
    config = machine.config
    return {
        "threads": config.compute_threads,
        "nice": config.nice,
        "descriptors_max": machine.descriptors_max,
        "memory_max_bytes": None if config.memory_max_mb is None else config.memory_max_mb << 20,
        "upload_mbit_s": config.upload_mbit_s,
        "download_mbit_s": config.download_mbit_s,
    }
