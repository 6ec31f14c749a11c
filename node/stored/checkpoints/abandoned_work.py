"""Stores the state that a node leaves behind when it adopts another lineage."""

from __future__ import annotations

import functools
import shutil
from collections.abc import Set
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from murmura.node.machine.host.clock import unix_s
from murmura.node.stored.checkpoints.problems import CheckpointProblems
from murmura.node.stored.checkpoints.room import Room
from murmura.node.stored.checkpoints.unsaved import Results
from murmura.protocols.ids import RunID
from murmura.swarm.runtime.state.abandoned import Abandoned, scan_abandoned, surplus
from murmura.swarm.runtime.state.part import Part, PartFacts

if TYPE_CHECKING:
    from murmura.swarm.runtime.hosting.compute import ComputeThread


class AbandonedWork:
    """If the disk refuses, one copy per part waits in memory: the one with the most steps.

    Args:
      folder: the run's directory.
    """

    def __init__(
        self, folder: Path, run: RunID, room: Room, results: Results, problems: CheckpointProblems
    ) -> None:
        self._folder = folder
        self._run = run
        self._room = room
        self._results = results
        self._problems = problems
        self._held: dict[str, Abandoned] = {}
        """Part -> its abandoned state that waits in memory."""
        self.items: list[Abandoned] = []
        self.lost: dict[str, str] = {}
        """The states that are neither on disk nor in memory, and why."""

    async def scan(self) -> None:
        with suppress(OSError):
            self.items = await trio.to_thread.run_sync(scan_abandoned, self._folder)

    async def record(self, newest: Abandoned) -> None:
        """List an item, whether or not it has been written."""
        await self.scan()
        if not any(map(newest.is_same, self.items)):
            self.items = [*self.items, newest]

    async def store(self, part: Part, compute: ComputeThread, item: Abandoned) -> Abandoned:
        """Return the item, with its directory if it has been written. Never raises."""
        try:
            facts = part.facts(item.step)
            attempt = functools.partial(compute.run_own, self._write, part, facts, item)
            try:
                return await self._room.write(attempt, is_urgent=True)
            except OSError as error:
                await self._hold(part, facts, compute, item, error)
        except Exception as error:  # noqa: BLE001 - a part's failure must not fail the mode
            self._problems.note_failure(part.name, error)
            self.lost[_name_of(part)] = f"{type(error).__name__}: {error}"
        return item

    async def _hold(
        self, part: Part, facts: PartFacts, compute: ComputeThread, item: Abandoned, error: OSError
    ) -> None:
        held = self._held.get(part.name)
        copy = None
        if held is None or item.steps >= held.steps:
            copy = await compute.run_own(_frozen, part, compute.spare_bytes)
        if copy is None or part.name in self._held:  # this state is dropped, or the one before
            reason = error.strerror or str(error)
            self.lost[_name_of(part)] = reason
            self._problems.note_disk_error(f"{_name_of(part)} is lost: {reason}")
        if copy is not None:
            self._held[part.name] = item
            write = functools.partial(self._write_held, copy, facts, item)
            self._results.defer(_name_of(part), write, error)

    async def _write_held(self, copy: Part, facts: PartFacts, item: Abandoned) -> None:
        """Raises OSError."""
        written = await trio.to_thread.run_sync(self._write, copy, facts, item)
        if self._held.get(copy.name) is item:
            del self._held[copy.name]
        await self.record(written)

    def _write(self, part: Part, facts: PartFacts, item: Abandoned) -> Abandoned:
        """In a thread. Several parts may share the directory: a failure leaves it as it was."""
        from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint

        folder = item.folder_in(self._folder)
        state = (part.live or part.snapshot)()
        before = set(folder.rglob("*"))
        try:
            write_checkpoint(folder, self._run, part.name, *state, facts, now_unix_s=unix_s())
        except Exception:
            _delete_new(folder, before)
            raise
        item = replace(item, checkpoint=folder)
        for old in surplus(self._folder, item):
            shutil.rmtree(old.folder_in(self._folder), ignore_errors=True)
        return item


def _name_of(part: Part) -> str:
    return f"abandoned work on {part.name}"


def _frozen(part: Part, spare_bytes: int) -> Part | None:
    """Copy a part's present state, if there is memory for it. On the compute thread."""
    from murmura.swarm.runtime.hosting.spool import is_large, spare_share

    size = sum(tensor.nbytes for tensor in part.live()[1].values()) if part.live else 0
    if is_large(size) and size > spare_share(spare_bytes):
        return None
    state = part.snapshot()
    return Part(part.name, part.version, snapshot=lambda: state, load=lambda tensors: None)


def _delete_new(folder: Path, before: Set[Path]) -> None:
    """Delete what was added below `folder`, and the directory itself if it is then empty."""
    for path in [*sorted(set(folder.rglob("*")) - before, reverse=True), folder]:
        with suppress(OSError):
            if path.is_dir():
                path.rmdir()
            else:
                path.unlink()
