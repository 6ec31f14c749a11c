"""Decides which calls a host accepts for its expert, by generation and version."""

from __future__ import annotations

from typing import Literal, TypeAlias

Verdict: TypeAlias = Literal["taken", "not-here", "adopted", "draining", "overtaken"]
"""`adopted`: the caller knows a newer host. `draining`: a handover is in progress. `overtaken`: the
gradient is from another generation, too stale, or for a version that this expert never had.
"""


def judge_call(generation: int | None, asked: int, *, frozen: bool) -> Verdict:
    """Decide whether to accept a forward or backward call.

    Args:
      generation: the local expert's, or None if it is not hosted here.
      asked: the newest generation that the caller knows.
    """
    if generation is None:
        return "not-here"
    if asked > generation:
        return "adopted"
    return "draining" if frozen else "taken"


def judge_gradient(
    generation: int, version: int, *, asked_generation: int, asked_version: int, staleness_max: int
) -> Verdict:
    """Check a gradient for an output of (asked_generation, asked_version). Step only on "taken"."""
    if asked_generation != generation or not 0 <= version - asked_version <= staleness_max:
        return "overtaken"
    return "taken"
