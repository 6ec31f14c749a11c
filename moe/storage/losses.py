"""Saves an expert's state when the run discards its progress, and notifies the operator."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Final

import trio

from murmura.protocols.moe.returning import LEAD_MIN
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.shown import counted
from murmura.swarm.mode import CheckpointStore
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.abandoned import Abandoned
from murmura.swarm.runtime.state.checkpoint import folder_name
from murmura.swarm.runtime.state.part import Part

log = logging.getLogger(__name__)

_TOGETHER_S: Final = 300.0
"""Losses within this time share a directory, because the checkpoint store retains only a few."""


class Losses:
    def __init__(self, checkpoints: CheckpointStore) -> None:
        self._checkpoints = checkpoints
        self._generations: dict[ExpertUID, int] = {}
        """The generation of each expert's last saved state."""
        self._steps: dict[ExpertUID, int] = {}
        self._unsaved: set[str] = set()
        """The directory names of the parts whose first write failed."""
        self._first: Abandoned | None = None
        self._first_s = 0.0
        self._lock = trio.Lock()

    async def note(self, uid: ExpertUID, part: Part, thread: ComputeThread, *, steps: int) -> None:
        """Keep `part` if the state that replaces it lacks more than a few of its steps."""
        generation = part.facts(part.version).epoch
        if steps <= LEAD_MIN or self._generations.get(uid) == generation:
            return
        self._generations[uid] = generation
        async with self._lock:
            if self._first is None or trio.current_time() > self._first_s + _TOGETHER_S:
                self._first = Abandoned(part.version, steps)
                self._first_s = trio.current_time()
                self._steps = {}
                self._unsaved = set()
            # The directory is named after these two; the checkpoint has the snapshot's own version.
            named = replace(part, version=self._first.step)
            item = await self._checkpoints.abandon(named, thread, steps=self._first.steps)
            self._steps[uid] = steps
            if item.checkpoint is None:
                self._unsaved.add(folder_name(part.name))
            else:
                self._first = item
        log.warning(
            "expert's work abandoned: expert=%s steps=%d checkpoint=%s",
            uid,
            steps,
            item.checkpoint,
        )

    @property
    def warnings(self) -> tuple[str, ...]:
        if self._first is None or not self._steps:
            return ()
        where = self._first.as_in(self._checkpoints.abandoned).checkpoint
        kept = f"the lost state is in {where}" if where else "no checkpoint could be written"
        if where and (unsaved := sum(not (where / name).exists() for name in self._unsaved)):
            kept += f", except for {counted(unsaved, 'expert')} that could not be written"
        return (
            f"{counted(len(self._steps), 'expert')} lost up to {max(self._steps.values()):,} steps of"
            f" training, because other hosts continued from older snapshots; {kept}",
        )
