"""The data behind `murmura status`. The keys are a stable interface: add keys, never rename them.

Key names include units, and times are UTC. Everything comes from memory, so a response takes a
millisecond however busy the node is.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterator
from typing import Any, Final

import trio

from murmura.node.assembly.amendments import amendments_of
from murmura.node.assembly.liveness import alive_problem
from murmura.node.assembly.mode_duty import duty_of
from murmura.node.assembly.node import Node
from murmura.node.host.logs import utc_text
from murmura.protocols.lifecycle import LifecycleState
from murmura.protocols.replies import SOFTWARE_VERSION
from murmura.protocols.shown import counted
from murmura.swarm.mode import Progress
from murmura.swarm.system.readings import descriptors_open

SCHEMA_VERSION: Final = 1
"""Incremented when a key changes meaning or is removed, but not when one is added."""
JOINING_IS_FINE_S: Final = 60.0
"""A node that has been looking for peers for longer than this is reported unhealthy."""


def build_status(node: Node, *, now_unix_s: float) -> dict[str, Any]:
    """Return the whole status of a running node."""
    problems = unhealthy_reasons(node)
    alone_s = node.lifecycle.alone_seconds
    return {
        "schema_version": SCHEMA_VERSION,
        "time": utc_text(now_unix_s),
        "healthy": not problems,
        "unhealthy_reasons": problems,
        "node": {
            "peer_id": str(node.peer_id),
            "name": node.config.name or None,
            "version": SOFTWARE_VERSION,
            "pid": os.getpid(),
            "started": utc_text(node.started_unix_s),
            "uptime_seconds": round(trio.current_time() - node.started_s, 1),
            "addresses": list(node.host.addresses()),
            "state_dir": str(node.paths.state_dir),
        },
        "life": _lifecycle(node, now_unix_s),
        "run": _run(node),
        "computing": _computing(node),
        "network": {
            "peers": node.lifecycle.snapshot.peers,
            "names": {str(peer): name for peer, name in node.names.items()},
            "alone_since": None if alone_s is None else utc_text(now_unix_s - alone_s),
            "transport": node.network.transport_status(),
            "reachable": node.reach.way.value if node.reach.way else None,
            "reachable_through": node.reach.relays,
            "no_way_in": node.reach.no_way_in,
            "relayed_peers": sorted(map(str, node.network.relayed_peers())),
            "relay": node.relay.status(),
            "clock_skew_seconds": None
            if node.skew.seconds is None
            else round(node.skew.seconds, 3),
            "streams_served": node.guard.streams_open,
            "streams_refused": node.guard.streams_refused,
            "bytes_held": node.guard.bytes_held,
            "sent_bytes": node.rates.sent_bytes,
            "received_bytes": node.rates.received_bytes,
            "faults": sum(node.guard.faults().values()),
            "http": None if node.http is None else node.http.status(),
        },
        "resources": _resources(node),
        "limits": _limits(node),
        "services": {member.service.name: member.status() for member in node.services.members},
    }


def unhealthy_reasons(node: Node) -> list[str]:
    """Return the reasons why this node needs attention; empty if healthy (protocols.health).

    Used for status, exit codes and logs. The watchdog is less strict: see node.assembly.liveness.
    """
    progress = node.progress()
    amendments = amendments_of(node)
    holding = duty_of(node)
    reasons = [
        reason
        for reason in (
            None if progress.finished else _peers_problem(node),
            alive_problem(node),
            node.memory.reason,
            node.skew.problem,
            node.duplicate.problem,
            node.lifecycle.delay,
            node.checkpoints.problem,
            node.banning.problem,
            node.allowlist.problem,
            holding.duty.problem if holding else None,
            amendments.problem if amendments else None,
        )
        if reason
    ]
    reasons += progress.problems
    reasons += filter(None, [node.health.problem(trio.current_time())])
    reasons += [
        f"service {member.service.name} is down: {member.last_error}"
        for member in node.services.members
        if not member.up and member.last_error
    ]
    return reasons


def _peers_problem(node: Node) -> str | None:
    state = node.lifecycle.snapshot.state
    if state is LifecycleState.ISOLATED:
        return f"isolated: {_peers_text(node)}; see services.joining.dialled"
    if state is LifecycleState.JOINING and node.lifecycle.since_seconds > JOINING_IS_FINE_S:
        return f"joining for {node.lifecycle.since_seconds:.0f} s; see services.joining.dialled"
    return None


def one_line(node: Node) -> str:
    """Summarize for the heartbeat and for `systemctl status`."""
    snapshot = node.lifecycle.snapshot
    problems = unhealthy_reasons(node)
    unhealthy = f"; unhealthy: {'; '.join(problems)}" if problems else ""
    training = "".join(f", {fact}" for fact in _training_facts(node.progress()))
    return f"{snapshot.state} ({snapshot.reason}), {_peers_text(node)}{training}{unhealthy}"


def _peers_text(node: Node) -> str:
    """Describe the peer count, or how long the node has been alone."""
    alone_s = node.lifecycle.alone_seconds
    if alone_s is None:
        return counted(node.lifecycle.snapshot.peers, "peer")
    return f"alone since {utc_text(node.clock.unix_s() - alone_s)}"


def _training_facts(progress: Progress) -> Iterator[str]:
    """Yield the known training progress as readable phrases."""
    if progress.step is not None:
        yield f"step {progress.step}" + (f" of {progress.steps}" if progress.steps else "")
    if progress.loss is not None:
        yield f"loss {progress.loss:.4g}"
    if progress.finished:
        yield "finished: `murmura export PATH` writes the model"
    elif progress.samples_per_second is not None:
        yield f"{progress.samples_per_second:.4g} samples/s"


def _lifecycle(node: Node, now_unix_s: float) -> dict[str, Any]:
    snapshot = node.lifecycle.snapshot
    since_seconds = node.lifecycle.since_seconds
    return {
        "state": snapshot.state.value,
        "reason": snapshot.reason,
        "since": utc_text(now_unix_s - since_seconds),
        "since_seconds": round(since_seconds, 1),
        "saving": node.overtime.is_saving(),
        "delay": node.lifecycle.delay or None,
    }


def _computing(node: Node) -> dict[str, Any] | None:
    task = node.long_task()
    return None if task is None else dataclasses.asdict(task) | {"seconds": round(task.seconds, 1)}


def _run(node: Node) -> dict[str, Any]:
    membership = node.membership
    return {
        "run_id": str(membership.run_id),
        "name": membership.spec.name if membership.spec else None,
        "mode": membership.spec.mode if membership.spec else None,
        "private": membership.run_key is not None,
        "seconds_left": None
        if node.curves.seconds_left is None
        else round(node.curves.seconds_left),
    }


def _resources(node: Node) -> dict[str, Any]:
    lag = node.lag.read()
    usage = node.usage
    return {
        "memory_bytes": usage.memory_bytes if usage else None,
        "cpu_seconds": round(usage.cpu_seconds, 2) if usage else None,
        "processes": usage.processes if usage else None,
        "descriptors": descriptors_open(),
        "loop_lag_p50_ms": round(lag.p50_ms, 3),
        "loop_lag_p99_ms": round(lag.p99_ms, 3),
        "loop_lag_max_ms": round(lag.max_ms, 3),
        "loop_lag_samples": lag.samples,
        "stalled_seconds": round(node.stalled_seconds(), 1),
        "task_seconds": round(node.task_seconds, 1),
    }


def _limits(node: Node) -> dict[str, Any]:
    config = node.config
    return {
        "threads": config.compute_threads,
        "nice": config.nice,
        "descriptors_max": node.descriptors_max,
        "memory_max_bytes": None if config.memory_max_mb is None else config.memory_max_mb << 20,
        "upload_mbit_s": config.upload_mbit_s,
        "download_mbit_s": config.download_mbit_s,
    }
