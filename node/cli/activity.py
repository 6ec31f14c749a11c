"""User-facing names for a node's state. The state `serving` covers training, helping and more."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from murmura.protocols.lifecycle import LifecycleState

_BY_ROLE: Final = {"helps": "helping", "standby": "on standby"}


def activity(state: str, facts: Mapping[str, Any], *, healthy: bool) -> str:
    """Return what a node does. The page has the same rules.

    Args:
      facts: the mode's section of the status.
    """
    if state != LifecycleState.SERVING:
        return state
    if facts.get("finished"):
        return "finished"
    if facts.get("role") in _BY_ROLE:
        return _BY_ROLE[facts["role"]]
    # Short waits for other members are a part of training.
    is_stalled = facts.get("waiting_for") and not (healthy and facts.get("step"))
    return "training" if facts.get("in_run") and not is_stalled else "waiting"


def remote_activity(status: Mapping[str, Any]) -> str:
    """Return what another node does. Its public status does not say whether the run has finished."""
    state: str = status["state"]
    return (
        _BY_ROLE.get(status.get("role") or "", "active")
        if state == LifecycleState.SERVING
        else state
    )
