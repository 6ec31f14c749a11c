"""Finds the states on this node's disk with which it can join or resume a run."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping

import trio
from torch import Tensor

from murmura.protocols.ids import RunID
from murmura.protocols.pipeline.recovery.restart_messages import Offer
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import Record, leads_to
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.audits.store import AuditStore
from murmura.swarm.pipeline.copies.stored import as_state
from murmura.swarm.pipeline.recovery.journal import JOURNAL, last_stage
from murmura.swarm.pipeline.recovery.restarting import FromDisk, offer_of, read_disk
from murmura.swarm.pipeline.stage.parts import part_name
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.copy_files import is_compact
from murmura.swarm.runtime.state.final import read_final
from murmura.swarm.runtime.state.inventory import inventory_of
from murmura.swarm.runtime.state.whole_models import whole_models


class Resuming:
    """Args:
    steps: Receives the record that committed each loaded state, by step.
    """

    def __init__(self, context: RunContext, steps: dict[int, Record], audits: AuditStore) -> None:
        self.stage: int | None = None
        """The stage that this node offers from its copies, in a run that has them. `find` sets it."""
        self.has_all_stages = False
        """Whether its copies form a model, as of the last `find`."""
        self._context = context
        self._spec = pipeline_of(context.run)
        self._steps = steps
        self._audits = audits

    async def state_after(
        self, stage: int, record: Record, *, is_lost: bool
    ) -> Mapping[str, Tensor] | None:
        """Return a stage's exact state after a record, if this node has it.

        Args:
          is_lost: No member hosts that state. Otherwise it must be of the record's term, because the
            term may have started from a compact copy, and replicas must be equal.
        """
        own = await self._context.checkpoints.scan(self._spec.steps)
        for checkpoint in (*own, *await self._copies()):
            term, step = checkpoint.manifest.order
            if (
                (checkpoint.manifest.part, step) == (part_name(stage), record.step)
                and (term == record.epoch or (is_lost and leads_to(record, term, step)))
                and not is_compact(checkpoint)
                and (tensors := await self._load(checkpoint)) is not None
            ):
                return tensors
        return None

    async def find(self, *, goes_back: bool, is_forced: bool) -> FromDisk | None:
        """Return what this node offers for a restart, or None if there is nothing.

        Args:
          goes_back: The members have given up the run's current state.
          is_forced: The run is to resume without its missing members, so even a spare offers a stage.
        """
        context = self._context
        journal = context.folder / JOURNAL
        copies = await self._copies()
        parts = list(map(part_name, range(self._spec.stages)))
        self.has_all_stages = bool(whole_models(copies, parts))
        candidates = await context.checkpoints.scan(self._spec.steps)
        if self._spec.copies:
            self.stage = await trio.to_thread.run_sync(last_stage, journal, context.me)
        takes_over = self._spec.copies and self.stage is None and is_forced
        if takes_over:
            self.stage = next(iter(context.fitting_stages), 0)
        if self.stage is not None:
            part = part_name(self.stage)
            candidates += [copy for copy in copies if copy.manifest.part == part]
            # Of one step, a node's first offer is preferred.
            candidates.sort(key=lambda c: (c.manifest.order, c.manifest.part == part), reverse=True)
        # Verify checkpoints before offering them, because others will depend on them.
        verified = [c for c in candidates if await context.checkpoints.load(c, None) is not None]
        read = functools.partial(read_disk, me=context.me, is_needed=takes_over)
        run = RunID(context.run.origin.digest)
        found = await trio.to_thread.run_sync(read, context.folder, journal, run, verified)
        final = await trio.to_thread.run_sync(read_final, context.folder, context.run)
        if found is not None and final is not None:
            disk = dataclasses.replace(found.disk, has_finished=True)
            found = dataclasses.replace(found, disk=disk)
        if found is None:
            return None
        # Members that stopped before the first step have only the initial state to resume from.
        if found.disk.newest.step == 0 and found.disk.newest.index and context.members_known:
            goes_back = True
        if self.stage is None:
            return await self._with_initial(found) if goes_back else found
        if (sound := self._audits.step_max(found.disk.newest)) is not None:
            found = dataclasses.replace(found, disk=found.disk.until(sound))
            copies = [copy for copy in copies if copy.manifest.version <= sound]
            goes_back = goes_back or sound == context.run.first_step
        models = whole_models(copies, parts, self._audits.evidence(found.disk.newest).standing)
        step = models[0].step if models else None
        disk = found.disk.with_copies(step, self.stage, context.run.first_step, goes_back=goes_back)
        return dataclasses.replace(found, disk=disk)

    async def load(self, found: FromDisk, offer: Offer) -> Mapping[str, Tensor] | None:
        """Load an offered state. The initial one has no file, and is built instead."""
        checkpoint = found.checkpoints.get(offer.root)
        return await self._load(checkpoint) if checkpoint is not None else None

    async def _with_initial(self, found: FromDisk) -> FromDisk:
        """Without copies, offer the initial state only if this node knows of no step."""
        context = self._context
        first_step = context.run.first_step
        if found.disk.claims or found.disk.newest.step != first_step:
            return found
        stage = await trio.to_thread.run_sync(last_stage, context.folder / JOURNAL, context.me)
        if stage is None:
            return found
        return dataclasses.replace(found, disk=found.disk.with_initial(stage, first_step))

    async def _copies(self) -> list[Checkpoint]:
        context = self._context
        if not (self._spec.copies and context.checkpoints.enabled):
            return []
        return (await trio.to_thread.run_sync(inventory_of, context.folder, context.run)).copies

    async def _load(self, checkpoint: Checkpoint) -> Mapping[str, Tensor] | None:
        if (tensors := await self._context.checkpoints.load(checkpoint, None)) is None:
            return None
        if (offered := offer_of(checkpoint)) is not None:
            _, record = offered
            self._steps[record.step] = record
        return await trio.to_thread.run_sync(as_state, self._context.run, checkpoint, tensors)
