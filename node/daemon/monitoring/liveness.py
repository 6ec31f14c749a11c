"""Liveness, readiness and startup probes for systemd and Kubernetes.

Probes get no response if the event loop is blocked. None depends on the run's health: a node waiting
for a quorum is alive and ready, since restarting it or holding back a rollout would not help.
"""

from __future__ import annotations

from typing import Final

from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.machine import Machine
from murmura.protocols.member.health import STALLED
from murmura.protocols.member.lifecycle import LifecycleState

TASK_S_MAX: Final = NodeConfig().stall_timeout_s
"""The default limit for a compute task without progress."""

WAITS_S: Final = 300.0
"""How long a connected, idle node waits for its peers before it counts as ready anyway. Any sooner,
a rollout could stop the next node before this one has fetched state that only the two hold.
"""


def alive_problem(machine: Machine) -> str:
    """Return why this process should be restarted, if it should."""
    seconds = machine.stalled_seconds()
    if seconds > machine.config.stall_timeout_s:
        return f"{STALLED} for {seconds:.0f} s"
    return ""


def started_problem(machine: Machine) -> str:
    """Return why the node has not started yet, if so. Started means that systemd was sent READY."""
    snapshot = machine.lifecycle.snapshot
    return snapshot.reason if snapshot.state is LifecycleState.STARTING else ""


def ready_problem(participation: Participation) -> str:
    """Return why this node is not participating in its run, if it is not.

    A connected node that has waited a long time, e.g. for a quorum, counts as ready.
    """
    machine = participation.machine
    problem = alive_problem(machine)
    snapshot = machine.lifecycle.snapshot
    if problem or snapshot.state is LifecycleState.SERVING:
        return problem
    waits = (
        snapshot.state is LifecycleState.SYNCING
        and participation.progress().waiting_for is not None
    )
    if waits and machine.lifecycle.since_seconds > WAITS_S:
        return ""
    return f"{snapshot.state}: {snapshot.reason}"
