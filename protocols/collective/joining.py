"""Rounds that other members have announced. A peer joins one once it has enough local steps."""

from __future__ import annotations

from collections.abc import Sequence

from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.settings import CollectiveSpec


class Calls:
    """The announced rounds, by fragment."""

    def __init__(self, spec: CollectiveSpec, schedule: Schedule) -> None:
        self._enough = spec.early_share * spec.local_steps
        self._schedule = schedule
        self._versions: dict[int, int] = {}
        """The version of each fragment's announced round."""

    def hear(self, index: int, version: int, *, step: int) -> None:
        """Record an announcement, unless its round is later than our next one."""
        if version <= step or version == self._schedule.next_due(index, step):
            self._versions[index] = max(version, self._versions.get(index, 0))

    def follow(self, fragments: Sequence[Fragment], step: int) -> tuple[int, int]:
        """Join the rounds that have enough local steps. Return the new step and the early joins."""
        early = 0
        for index, version in list(self._versions.items()):
            fragment = fragments[index]
            enough = fragment.trained >= self._enough or version == self._schedule.steps
            is_over = fragment.round_version >= version or fragment.round != "none"
            if is_over or enough:
                del self._versions[index]
            if enough and not is_over:
                early += step < version
                step = max(step, version)
                fragment.called_to = version
        return step, early
