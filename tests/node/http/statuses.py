"""A status with every section that has metrics."""

from __future__ import annotations

import copy
from typing import Any

from murmura.node.modes import MODES
from tests.node.cli.samples import STATUS


def full_status(mode: str) -> dict[str, Any]:
    """Return a status in which everything that a mode may know is known."""
    status = copy.deepcopy(STATUS)
    status["run"]["mode"] = mode
    supervision = {"up": True, "restarts": 0, "last_error": None}
    section: dict[str, Any] = {metric.key: 2 for metric in MODES[mode].metrics} | supervision
    section |= {"in_run": True, "step": 1, "steps": 2, "loss": 0.5, "held_out_loss": 0.5}
    section |= {"samples_per_second": 1.0, "peers": 3, "resting": False, "waiting_for": None}
    section |= {"diverged": False}
    status["services"] = {
        mode: section,
        "checkpoints": {"count": 1, "age_seconds": 2.0, "size_bytes": 3} | supervision,
    }
    return status
