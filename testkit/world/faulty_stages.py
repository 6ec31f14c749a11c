"""Faults of the simulated machines that host a pipeline's stages, and what audits say about them."""

from __future__ import annotations

import functools
from typing import Any

from testkit.attacks.stages import SOUND, Fault, injected
from testkit.world.node import Node
from testkit.world.processes import CURRENT


@functools.cache
def _faults() -> dict[str, Fault]:
    """By machine. The first call patches this process, which is the simulation's own."""
    faults: dict[str, Fault] = {}
    injected(lambda: faults.get(process.name, SOUND) if (process := CURRENT.get()) else SOUND)
    return faults


def set_fault(node: Node, fault: Fault) -> None:
    """It outlasts restarts, until it is replaced by SOUND."""
    _faults()[node.name] = fault


def section(node: Node) -> dict[str, Any]:
    return dict(node.status().get("services", {}).get("pipeline", {}))


def audits(node: Node, key: str) -> list[dict[str, Any]]:
    """Return the `stages`, `accusations` or `suspensions` of a node's status."""
    return list((section(node).get("audits") or {}).get(key, ()))


def audited_step(node: Node) -> int:
    """Return the step to which all stages are audited."""
    return min((row["audited_step"] or 0 for row in audits(node, "stages")), default=0)


def named(node: Node, key: str) -> set[str]:
    """Return the IDs of the hosts in a node's `accusations` or `suspensions`."""
    return {row["peer_id"] for row in audits(node, key)}
