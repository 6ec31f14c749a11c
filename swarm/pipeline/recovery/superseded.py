"""What a node does when the run resumes from an earlier step than this node had reached."""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from murmura.protocols.member.contributions.ledger import Ledger
from murmura.protocols.pipeline.view import Record, is_of_history, parted_at
from murmura.protocols.shown import counted
from murmura.swarm.mode import CheckpointStore
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.abandoned import Abandoned
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.part import Part, PartFacts

log = logging.getLogger(__name__)


class Superseded:
    """Removes the discarded steps from the contributions, and keeps their last checkpoint.

    Args:
      is_small: A stage is so cheap to keep that even a single step is worth it.
      is_undoing: Whether a return to a step undoes a faulty host's work, which is not worth keeping.
    """

    def __init__(
        self,
        checkpoints: CheckpointStore,
        contributions: Ledger,
        *,
        is_small: bool = False,
        is_undoing: Callable[[int], bool] = lambda step: False,
    ) -> None:
        self._is_undoing = is_undoing
        self._steps_min = 1 if is_small else 2
        self._checkpoints = checkpoints
        self._contributions = contributions
        self._newest: Record | None = None
        self._new_term = trio.Event()
        self._kept: Abandoned | None = None
        self._last_return: tuple[int, int] | None = None
        """The step that the run has last left, and the steps lost. No checkpoint may have them."""
        self._unkept: tuple[str, ...] = ()

    @property
    def warnings(self) -> tuple[str, ...]:
        """The latest loss and the largest one, which lasts for as long as its checkpoint."""
        stored = self._checkpoints.abandoned
        latest = self._kept and self._kept.as_in(stored)
        largest = max(stored, key=lambda item: item.steps, default=None)
        notices = (_notice(item) for item in dict.fromkeys((latest, largest)) if item)
        return (*notices, *self._unkept)

    def follow(self, record: Record, came_with: Record | None) -> None:
        """Take the run's newest record, and the newest one that was on disk."""
        known = self._newest
        self._newest = record
        if known is not None and known.epoch == record.epoch:
            return
        before = known or came_with
        if before and (shared := parted_at(record, before.epoch, before.step)) is not None:
            self._contributions.switch_lineage(parted_at=shared, step=record.step)
            # Forks and audits have their own notices.
            if is_of_history(record, before.epoch, before.step) and not self._is_undoing(shared):
                self._last_return = before.step, before.step - shared
        self._new_term.set()

    async def run(self, compute: ComputeThread) -> None:
        """Until cancelled."""
        while True:
            await self._new_term.wait()
            self._new_term = trio.Event()
            assert self._newest is not None
            await self._keep(self._newest, compute)
            self._note_unkept()

    def _note_unkept(self) -> None:
        if self._last_return is None:
            return
        (step, steps), self._last_return = self._last_return, None
        is_kept = self._kept is not None and (self._kept.step, self._kept.steps) == (step, steps)
        if steps >= self._steps_min and not is_kept:
            self._unkept = (f"{_went_back(step, steps)}; this node has no checkpoint of them",)
            log.warning("%s", *self._unkept)

    async def _keep(self, newest: Record, compute: ComputeThread) -> None:
        """The other stages of a superseded step may be on a node that has not returned yet."""
        latest: dict[str, Checkpoint] = {}
        for checkpoint in await self._checkpoints.scan():
            latest.setdefault(checkpoint.manifest.part, checkpoint)
        for checkpoint in latest.values():
            shared = parted_at(newest, *checkpoint.manifest.order)
            steps = (
                0
                if shared is None or self._is_undoing(shared)
                else checkpoint.manifest.version - shared
            )
            if steps >= self._steps_min and (part := await _loaded(self._checkpoints, checkpoint)):
                self._kept = await self._checkpoints.abandon(part, compute, steps=steps)
                log.warning("%s", self.warnings[0])


def _went_back(step: int, steps: int) -> str:
    return f"the run went back {counted(steps, 'step')} from step {step:,}"


def _notice(item: Abandoned) -> str:
    what = (
        f"{_went_back(item.step, item.steps)}, because the members that resumed it"
        " did not have all stages of that step"
    )
    if item.checkpoint is None:
        return f"{what}; this node's stage of it could not be kept"
    return (
        f"{what}; if other nodes have the rest,"
        f" `murmura checkpoints export PATH --abandoned --step {item.step} --also DIR` writes that model"
    )


async def _loaded(checkpoints: CheckpointStore, checkpoint: Checkpoint) -> Part | None:
    if (tensors := await checkpoints.load(checkpoint, None)) is None:
        return None
    manifest = checkpoint.manifest
    facts = PartFacts(
        epoch=manifest.epoch, data_position=manifest.data_position, note=manifest.note_bytes
    )
    return Part(
        manifest.part,
        manifest.version,
        snapshot=lambda: (manifest.version, tensors),
        load=lambda tensors: None,
        facts=lambda version: facts,
    )
