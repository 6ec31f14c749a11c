"""The shell of `protocols.collective.missed_best`, with the service `validations`."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio
from torch import Tensor

from murmura.protocols.collective.missed_best import MissedBest, missed_best
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import Validation, ValidationHistory
from murmura.protocols.run.overfitting import Overfitting
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.calls import CALL_FAILURES, Incoming, Refusal
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.best_files import BEST, WHOLE_MODEL, BestPart
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.runtime.state.transfer import Fetch, FetchError

log = logging.getLogger(__name__)

VALIDATIONS: Final = Rpc("validations", EMPTY, plain(ValidationHistory), timeout_s=8.0)


class BestSync:
    """Serves this peer's best checkpoint, and fetches a better one that it has missed."""

    def __init__(self, context: RunContext, resources: Resources, replica: Replica) -> None:
        self._context = context
        self._resources = resources
        self._replica = replica
        self._store = context.checkpoints.best
        run = context.run
        self._is_shared = run.validates and not (run.has_own_data or run.data.is_scripted)
        """Whether all members' losses are of the same data."""

    def wire(self) -> dict[str, Endpoint]:
        return VALIDATIONS.serve(self._answer) if self._is_shared else {}

    def skipped(self, after: int, until: int) -> None:
        """Note that an adopted state has taken this peer from one step to the other."""
        run = self._context.run
        every = run.training.evaluate_every
        after = max(after, run.first_step)
        if self._is_shared and until // every > after // every:
            self._store.miss(after, until)

    def part(self) -> Part | None:
        """Return the best checkpoint, as members fetch it."""
        best = self._store.history.best
        if not self._is_shared or best is None:
            return None

        def load() -> tuple[int, Mapping[str, Tensor]]:
            try:
                return best.step, self._store.load(BestPart(WHOLE_MODEL, best))
            except CheckpointRefusedError as error:
                raise Refusal("not-here", "this node lacks its best checkpoint") from error

        return Part(BEST, best.step, load, load=lambda tensors: None)

    async def complete(self, members: Iterable[PeerID], *, has_data: bool) -> None:
        """After the last evaluation, fetch any missed checkpoint that may be the run's result."""
        if not self._store.history.missed:
            return
        reports = await self._ask(members)
        if (found := missed_best(self._store.history, reports)) is None:
            return
        curve = reports[found.holders[0]].entries
        completed = self._store.history.completed(found.validation, curve)
        if Overfitting(self._context.run, completed).rival != found.validation:
            return
        if tensors := await self._download(found):
            compute = self._resources.compute
            await compute.run_own(self._keep, found.validation, tensors, curve, has_data)

    @VALIDATIONS.handler
    async def _answer(self, incoming: Incoming, request: None) -> ValidationHistory:
        return self._store.history

    async def _ask(self, members: Iterable[PeerID]) -> dict[PeerID, ValidationHistory]:
        reports: dict[PeerID, ValidationHistory] = {}

        async def ask(peer: PeerID) -> None:
            with suppress(*CALL_FAILURES):
                reports[peer] = await VALIDATIONS.ask(self._resources.caller, peer, None)

        async with trio.open_nursery() as nursery:
            for peer in members:
                nursery.start_soon(ask, peer)
        return reports

    async def _download(self, found: MissedBest) -> Mapping[str, Tensor] | None:
        step = found.validation.step
        specs = expected_specs(self._replica.learner.layout.views(self._replica.outer.parameters))
        caller, codec = self._resources.caller, self._resources.codec
        for donor in found.holders:
            fetch = Fetch(
                caller, codec, specs, part=BEST, version=step, folder=self._context.folder
            )
            witnesses = [peer for peer in found.holders if peer != donor]
            try:
                return (await fetch.run([donor], witnesses=witnesses)).tensors
            except FetchError as error:
                log.warning("best checkpoint not fetched: peer=%s reason=%s", donor, error)
        return None

    def _keep(
        self,
        claimed: Validation,
        tensors: Mapping[str, Tensor],
        curve: Iterable[Validation],
        has_data: bool,
    ) -> None:
        """Store the checkpoint with the loss that it has here. On the compute thread."""
        learner = self._replica.learner
        vector = spool.clone(self._replica.outer.parameters, self._context.folder)
        views = learner.layout.views(vector)
        for name, view in views.items():
            spool.copy_into(view, tensors[name])
        measured = claimed
        if has_data and learner.evaluator:
            measured = replace(claimed, loss=learner.evaluator.evaluate_on(vector).loss)
        if self._store.adopt(BestPart(WHOLE_MODEL, measured), spool.SpooledTensors(views), curve):
            log.info("best checkpoint fetched: step=%d loss=%.4g", measured.step, measured.loss)
