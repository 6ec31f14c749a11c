"""The figures of all runs, each relative to the same job without friends."""

from __future__ import annotations

from typing import Any, Final, TypeAlias

from benchmarks.joining.cases import FRIENDS, JOBS
from benchmarks.joining.trial import Outcome

Outcomes: TypeAlias = dict[tuple[str, str], Outcome]
"""By job and friends. The run without friends has the empty name."""
_NAMED: Final = {
    "equal_friend_at_start": "adapters equal",
    "equal_friend_at_30": "weights-long equal-30",
}
_WHOLE_STATE: Final = ("adapters", "weights", "weights-long")
"""Collective jobs, whose joiners need one exact state."""


def figures(outcomes: Outcomes) -> dict[str, Any]:
    cells = {
        f"{job} {friends}": _cell(job, outcome, outcomes[job, ""])
        for (job, friends), outcome in sorted(outcomes.items())
        if friends
    }
    if not cells:
        return {}
    added = [cell for name, cell in cells.items() if not FRIENDS[name.split()[1]].away]
    found: dict[str, Any] = {
        "worst_time_ratio": max((cell["time_ratio"] for cell in added), default=0.0),
        "worst_loss_ratio": max(cell["loss_ratio"] for cell in cells.values()),
        **{figure: cells[name]["time_ratio"] for figure, name in _NAMED.items() if name in cells},
        "friends_without_model": sum(cell["without_model"] for cell in cells.values()),
    }
    for name, cell in cells.items():
        job, friends = name.split()
        if job in _WHOLE_STATE:
            figure = "catch_up_bytes" if FRIENDS[friends].count == 1 else "catch_up_bytes_of_six"
            found[figure] = max(found.get(figure, 0.0), cell["catch_up_bytes"])
    return found | {"cells": cells}


def _cell(job: str, outcome: Outcome, alone: Outcome) -> dict[str, Any]:
    friends = [name for name in outcome.samples if name.startswith("friend")]
    received = max((outcome.catch_up_bytes[name] for name in friends), default=0.0)
    return {
        "time_ratio": round(outcome.saved_s / alone.saved_s, 3),
        "loss_ratio": round(outcome.loss / alone.loss, 3),
        "friends_training": sum(outcome.samples[name] > 0 for name in friends),
        "catch_up_bytes": round(received / (4 * JOBS[job].parameters), 2),
        "without_model": sum(not has for has in outcome.has_model.values()),
    }
