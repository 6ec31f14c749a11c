"""Serves a peer's best checkpoint, and fetches a better one that the peer has missed."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

import trio
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.run.missed_best import MissedBest
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.best import served_part
from murmura.swarm.runtime.state.best_files import BEST, WHOLE_MODEL, BestPart
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.runtime.state.transfer import Fetch, FetchError
from murmura.swarm.runtime.state.validations import Validations

log = logging.getLogger(__name__)

_PAUSES_S: Final = (0.0, 2.0, 8.0, 30.0, 60.0)
"""Before each attempt. They are few, so that a member who only claims a checkpoint delays little."""


class BestSync:
    def __init__(self, context: RunContext, resources: Resources, replica: Replica) -> None:
        self._folder = context.folder
        self._store = context.checkpoints.best
        self._resources = resources
        self._replica = replica
        self.validations = Validations(context.run, self._store)

    def part(self) -> Part | None:
        """Return the best checkpoint, as members fetch it."""
        best = self._store.history.best
        if best is None or not self.validations.are_shared:
            return None
        return served_part(self._store, BestPart(WHOLE_MODEL, best), BEST)

    async def complete(self, members: Sequence[PeerID], *, has_data: bool) -> None:
        """After the last evaluation, fetch any missed checkpoint that may be the run's result."""
        for pause_s in _PAUSES_S:
            await trio.sleep(pause_s)
            found = await self.validations.find_missed(self._resources.caller, members)
            if found is None:
                return
            if tensors := await self._download(found):
                await self._resources.compute.run_own(self._keep, found, tensors, has_data)
                return

    async def _download(self, found: MissedBest) -> Mapping[str, Tensor] | None:
        step = found.validation.step
        specs = expected_specs(self._replica.learner.layout.views(self._replica.outer.parameters))
        caller, codec = self._resources.caller, self._resources.codec
        for donor in found.holders:
            fetch = Fetch(caller, codec, specs, part=BEST, version=step, folder=self._folder)
            witnesses = [peer for peer in found.holders if peer != donor]
            try:
                return (await fetch.run([donor], witnesses=witnesses)).tensors
            except FetchError as error:
                log.warning("best checkpoint not fetched: peer=%s reason=%s", donor, error)
        return None

    def _keep(self, found: MissedBest, tensors: Mapping[str, Tensor], has_data: bool) -> None:
        """Store the checkpoint with the loss that it has here. On the compute thread."""
        learner = self._replica.learner
        vector = spool.clone(self._replica.outer.parameters, self._folder)
        views = learner.layout.views(learner.layout.fill(vector, tensors))
        best = found.validation
        if has_data and learner.evaluator:
            best = replace(best, loss=learner.evaluator.evaluate_on(vector).loss)
        if self._store.complete(best, found.curve, spool.SpooledTensors(views)):
            log.info("best checkpoint fetched: step=%d loss=%.4g", best.step, best.loss)
