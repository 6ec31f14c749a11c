"""The tensors of `protocols.gossip.agreement`: serves our final model, and tests those of others."""

from __future__ import annotations

import logging
import math
import statistics
from typing import Final

import torch
import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.gossip.events import (
    FetchFinal,
    FinalFailed,
    FinalFetched,
    ModelProposed,
    ProposeModel,
)
from murmura.swarm.gossip.models import Models, Received
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.snapshot import Snapshot, expected_specs
from murmura.swarm.runtime.state.transfer import Fetch, FetchError, run_sized

log = logging.getLogger(__name__)

_PART: Final = "final"
_VERSION: Final = 0
"""The same on every peer, so that the root depends on the parameters alone."""
_TEST_SAMPLES: Final = 16
_NEAR_UPDATES: Final = 2.0


class FinalModel:
    def __init__(
        self, context: RunContext, resources: Resources, models: Models, *, has_data: bool
    ) -> None:
        self._context = context
        self._resources = resources
        self._models = models
        self._has_data = has_data
        self._served: Snapshot | None = None
        self._update_max = 0.0

    def served(self, part: str, version: int) -> Snapshot | None:
        return self._served if (part, version) == (_PART, _VERSION) else None

    async def propose(self, job: ProposeModel) -> ModelProposed:
        fetched = None if job.handle is None else self._models.received.pop(job.handle).vector
        vector = await self._resources.compute.run_own(self._take, fetched)
        self._served = await run_sized(self._resources.codec, vector.nbytes, self._hashed, vector)
        self._models.keep(job.sequence, vector)
        root = self._served.manifest.root
        return ModelProposed(trio.current_time(), job.sequence, root, job.handle)

    async def fetch(self, wanted: FetchFinal, handle: int) -> FinalFetched | FinalFailed:
        try:
            model = await self._download(wanted)
        except (FetchError, RemoteProtocolError) as error:
            log.info("final model not fetched: peer=%s reason=%s", wanted.peer, error)
            return FinalFailed(trio.current_time())
        compute = self._resources.compute
        is_near = await compute.run_own(self._is_near, model.vector)
        loss, own_loss = await compute.run_own(self._losses, model.vector)
        log.info(
            "final model fetched: peer=%s near=%s loss=%.4g own_loss=%.4g",
            wanted.peer,
            is_near,
            loss,
            own_loss,
        )
        self._models.received[handle] = model
        return FinalFetched(trio.current_time(), handle, is_near, loss, own_loss)

    async def _download(self, wanted: FetchFinal) -> Received:
        models = self._models
        codec = self._resources.codec
        fetch = Fetch(
            self._resources.caller,
            codec,
            expected_specs(models.tensors_of(models.learner.flat)),
            part=_PART,
            version=_VERSION,
            folder=self._context.folder,
        )
        state = await fetch.run([wanted.peer])
        vector = await codec.run_own(models.vector_of, state.tensors)
        moments = await codec.run_own(models.measure, vector, None)
        # We hash it ourselves, because a sender could pack the same parameters under another root.
        snapshot = await run_sized(codec, vector.nbytes, self._hashed, vector)
        if snapshot.manifest.root != wanted.root or not moments.finite:
            raise FetchError("it is not the reported model, or is not finite")
        return Received(wanted.peer, vector, moments)

    def _hashed(self, vector: Tensor) -> Snapshot:
        tensors = self._models.tensors_of(vector)
        return Snapshot.of(tensors, part=_PART, version=_VERSION, folder=self._context.folder)

    # --- on the compute thread ---

    def measure_update(self) -> None:
        """Before a snapshot: note how far our own training has moved the model since the last one."""
        if math.isfinite(update := self._distance(self._models.base)):
            self._update_max = max(self._update_max, update)

    def _is_near(self, vector: Tensor) -> bool:
        """A peer that has not trained since its start has no measure, and relies on the loss."""
        return not self._update_max or self._distance(vector) <= _NEAR_UPDATES * self._update_max

    def _distance(self, vector: Tensor) -> float:
        flat = self._models.learner.flat.detach()
        spans = spool.spans(len(vector))
        return math.hypot(*(float(torch.dist(flat[span].cpu(), vector[span])) for span in spans))

    @torch.no_grad()
    def _take(self, fetched: Tensor | None) -> Tensor:
        """The optimizer's state stays, because an amendment may extend the run."""
        flat = self._models.learner.flat
        if fetched is None:
            return spool.clone(flat, None)
        spool.copy_into(flat, fetched)
        return fetched

    def _losses(self, vector: Tensor) -> tuple[float, float]:
        """Return the losses of these parameters and of ours, on the same training samples."""
        learner = self._models.learner
        evaluator = learner.evaluator
        if evaluator is None or not self._has_data:
            return 0.0, 0.0
        count = max(1, _TEST_SAMPLES // self._context.run.training.batch)
        batches = [evaluator.batches(index) for index in range(count)]
        return (
            statistics.fmean(evaluator.score(vector, batch) for batch in batches),
            statistics.fmean(evaluator.score(learner.flat, batch) for batch in batches),
        )
