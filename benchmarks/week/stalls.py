"""The invariant that a run advances whenever a connected member could train, or else says why not."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import trio

from benchmarks.week.corpus import SHARDS
from benchmarks.week.volunteer import Volunteer

STALL_S: Final = 900.0
"""Enough for the DHT to forget a killed member, and then for three rounds of the slowest machine."""


class Stalls:
    def __init__(self) -> None:
        self._since_s: dict[object, float] = {}
        """When each side's members, and their ability to train, last changed."""

    def standing_still(self, sides: Sequence[Sequence[Volunteer]]) -> Iterator[Sequence[Volunteer]]:
        """Yield the sides of a partition on which nothing has changed or been trained for long."""
        now_s = trio.current_time()
        before = self._since_s
        self._since_s = {}
        for side in sides:
            state = frozenset((v, v.lives, v.version, _could_train(v, side)) for v in side)
            since_s = max(before.get(state, now_s), *(v.trained_s for v in side))
            if now_s >= since_s + STALL_S and _unfinished(side):
                since_s = now_s
                yield side
            self._since_s[state] = since_s


def fault_of(side: Sequence[Volunteer]) -> str:
    """Return what is wrong with a side that stands still, or an empty string."""
    for volunteer in _unfinished(side):
        progress = volunteer.progress()
        if _could_train(volunteer, side):
            return f"{volunteer} could train, and waits for {progress.waiting_for}"
        # An unhealthy node shows what it waits for.
        if not volunteer.problems() and (progress.resting or not progress.waiting_for):
            return f"{volunteer} reports no problem, and waits for {progress.waiting_for}"
    return ""


def _unfinished(side: Sequence[Volunteer]) -> list[Volunteer]:
    return [each for each in side if each.is_online and not each.progress().finished]


def _could_train(volunteer: Volunteer, side: Sequence[Volunteer]) -> bool:
    """A member needs the data, and the model from a member with a seat in the group."""
    has_model = any(each.version and not each.is_in_reserve for each in side)
    return volunteer.is_online and has_model and _has_data(volunteer, side)


def _has_data(volunteer: Volunteer, side: Sequence[Volunteer]) -> bool:
    setting = volunteer.world.setting
    if volunteer.has_full_disk:  # shards and tokens are read from files in the state directory
        return setting.corpus is None and volunteer.replica is not None
    if setting.corpus is None:
        return True
    drives = [each.drive for each in (side if setting.shares_shards else [volunteer]) if each.drive]
    return all(any(name in drive.shards for drive in drives) for name in SHARDS)
