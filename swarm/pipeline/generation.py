"""Connect generation to a pipeline peer: its stage for the server, its view for the client."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.frames import Limits
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.staged_inference.calls import CHUNK_TOKENS, Shapes
from murmura.protocols.staged_inference.route import Swarm
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import part_name
from murmura.swarm.pipeline.transfer.shapes import input_spec
from murmura.swarm.results.staged_inference.client import GenerationClient
from murmura.swarm.results.staged_inference.server import GenerationServer, Hosting, Retained
from murmura.swarm.results.staged_inference.session import FEED_CEILINGS
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.best_files import BestPart

_HEADER_BYTES: Final = 4096


def _shapes_of(run: RunSpec) -> Shapes:
    pipeline = pipeline_of(run)
    activations = input_spec(run, 1, 1)
    return Shapes(
        stages=pipeline.stages,
        vocabulary=pipeline.model.vocabulary,
        width=activations.shape[-1],
        dtype=activations.dtype,
        coding="int8" if pipeline.activations == "int4" else pipeline.activations,
    )


class Generation:
    """A peer's generation server and client.

    See `GenerationServer` for `cache_bytes`. The peer's `before_step` hook must call the server's.
    """

    def __init__(
        self,
        peer: PipelinePeer,
        resources: Resources,
        rng: random.Random,
        *,
        cache_bytes: int,
        folder: Path | None,
        best: BestStore | None = None,
    ) -> None:
        run = peer.run_spec
        shapes = _shapes_of(peer.run_spec)
        self._peer = peer
        self._best = best
        self.server = GenerationServer(
            pipeline_of(run).model,
            shapes,
            resources.compute,
            hosting=self._hosting,
            refuses_work=peer.hooks.refuses_work,
            cache_bytes=cache_bytes,
            folder=folder,
        )
        self.client = GenerationClient(
            peer.me,
            shapes,
            resources.caller,
            swarm=self._swarm,
            serve_locally=self.server.serve,
            deadlines=run.deadlines,
            rng=rng,
        )
        (largest,) = shapes.inputs(1, CHUNK_TOKENS)
        limits = Limits(
            header_bytes_max=_HEADER_BYTES, body_bytes_max=largest.byte_count, tensors_max=2
        )
        self.endpoint = Endpoint(
            self.server.answer,
            lambda sender: limits,
            answer_s_max=FEED_CEILINGS * run.deadlines.ceiling_s,
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.server.run)
            await self.client.run(task_status=task_status)

    def _hosting(self) -> Hosting | None:
        hosted = self._peer.state.complete
        ledger = self._peer.ledger
        if hosted is None or ledger.record is None or ledger.member is None:
            return None
        return Hosting(
            hosted,
            hosted.stage,
            ledger.record.epoch,
            lambda peer: peer in ledger.view,
            self._retained(hosted),
        )

    def _retained(self, hosted: HostedStage) -> Retained | None:
        """The final score compares the best model with the last."""
        store = self._best
        if store is None or hosted.version < self._peer.settings.steps:
            return None
        best = store.history.best
        if best is None or (part := BestPart(part_name(hosted.stage), best)) not in store.parts:
            return None
        return Retained(best.step, partial(store.load_vector, part, hosted))

    def _swarm(self) -> Swarm | None:
        ledger = self._peer.ledger
        settings = self._peer.settings
        if ledger.record is None:
            return None
        return Swarm(
            replicas=[[m.peer for m in ledger.view.replicas(s)] for s in range(settings.stages)],
            term=ledger.record.epoch,
            step=ledger.record.step,
            last_step=settings.steps,
        )
