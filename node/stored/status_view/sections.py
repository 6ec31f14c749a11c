"""Finds the section of a run's mode. A section is absent while its service does not exist."""

from __future__ import annotations

from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.status.mode import ModeSection
from murmura.protocols.status.node import NodeStatus, named_sections


def has_exited(report: NodeStatus) -> bool:
    """Tell whether this is a node's last status, in which nothing about the present applies."""
    return report["life"]["state"] == LifecycleState.LEFT


def section_of(report: NodeStatus) -> ModeSection:
    """Return the keys that any mode may have. The others are under the mode's name in `services`."""
    return named_sections(report["services"]).get(report["run"]["mode"] or "", {})
