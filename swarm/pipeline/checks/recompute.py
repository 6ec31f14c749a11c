"""Recomputes a microbatch's gradient at this node's stage, from the run's text and without counting it.

All stages keep the step's parameters until every member has reduced, so the inputs can be recomputed
too. Nothing has to be stored, or taken from the replica that is being checked.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import WorkCall, WorkReply
from murmura.protocols.pipeline.routing.route import Kind
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import View
from murmura.swarm.inputs.data.sequences import Sampler
from murmura.swarm.pipeline.checks.sketch import Sketcher
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.direct import EncodedTensor
from murmura.swarm.pipeline.transfer.shapes import input_spec, output_spec, target_spec
from murmura.swarm.runtime.calls import CALL_FAILURES, Refusal, WireTensor
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.memory import is_device_full

_IN_FLIGHT: Final = 4
_ROUTES_MAX: Final = 8


class LocalTrainer(Protocol):
    """Supplies a replay with the run's batches, and with the results of other stages."""

    dataset: Sampler | None

    async def compute(
        self, peer: PeerID, call: WorkCall, sent: EncodedTensor
    ) -> tuple[WorkReply, EncodedTensor]: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay:
    """Recomputes the microbatches of one step. Route n passes through the n-th replica of each other stage."""

    me: PeerID
    step: int
    view: View
    hosted: HostedStage
    trainer: LocalTrainer
    compute: ComputeThread
    sketcher: Sketcher
    parts: Sequence[slice]

    @property
    def routes(self) -> int:
        stages = range(pipeline_of(self.hosted.run).stages)
        return min(_ROUTES_MAX, max(len(self._replicas(stage)) for stage in stages))

    async def sketches(self, jobs: Sequence[tuple[int, int]]) -> list[Tensor] | None:
        """Return the sketched gradient of each (microbatch, route), in any order; None if one fails."""
        found: list[Tensor] = []
        remaining = iter(jobs)

        async def work() -> None:
            try:
                for job in remaining:
                    found.append(await self._sketch(*job))  # noqa: PERF401
            except (*CALL_FAILURES, Refusal, RemoteProtocolError, NonFiniteError):
                nursery.cancel_scope.cancel()
            except RuntimeError as error:
                if not is_device_full(error):
                    raise
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(_IN_FLIGHT):
                nursery.start_soon(work)
        return found if len(found) == len(jobs) else None

    def _replicas(self, stage: int) -> list[PeerID]:
        if stage == self.hosted.stage:
            return [self.me]
        return [member.peer for member in self.view.replicas(stage)]

    async def _sketch(self, microbatch: int, route: int) -> Tensor:
        assert self.trainer.dataset is not None
        run = self.hosted.run
        here = self.hosted.stage
        batch = self.trainer.dataset.training_batch(self.step - 1, microbatch)
        length = batch.spec.shape[1] if run.has_examples else 0
        last = pipeline_of(run).stages - 1

        async def ask(kind: Kind, stage: int, sent: EncodedTensor) -> EncodedTensor:
            call = WorkCall(
                kind=kind,
                step=self.step,
                stage=stage,
                microbatch=microbatch,
                count=False,
                generation=0,
                attempt=0,
                length=length,
            )
            replicas = self._replicas(stage)
            first = route % len(replicas)
            *preferred, fallback = replicas[first:] + replicas[:first]
            for peer in preferred:
                with suppress(*CALL_FAILURES):
                    return (await self.trainer.compute(peer, call, sent))[1]
            return (await self.trainer.compute(fallback, call, sent))[1]

        inputs: list[EncodedTensor] = [(WireTensor(batch.spec, memoryview(batch.inputs)),)]
        for stage in range(last):
            inputs.append(await ask("forward", stage, inputs[stage]))
        back: EncodedTensor = (WireTensor(batch.spec, memoryview(batch.targets)),)
        for stage in range(last, here, -1):
            back = await ask("loss" if stage == last else "backward", stage, inputs.pop() + back)
        differentiate = partial(self._differentiate, inputs[here], back, length)
        return await self.compute.run_own(self.hosted.retrying, differentiate)

    def _differentiate(self, sent: EncodedTensor, back: EncodedTensor, length: int) -> Tensor:
        run = self.hosted.run
        stage = self.hosted.stage
        unpack = Boundary(run, self.compute).unpack_untrusted
        x = unpack(sent, input_spec(run, stage, 1, length), "input")
        if self.hosted.is_last:
            other = unpack(back, target_spec(run, 1, length), "targets")
        else:
            other = unpack(back, output_spec(run, stage, 1, length), "output gradient")
        total = self.sketcher.of_parts(x.new_empty(0), self.parts)

        def add(gradient: Tensor, start: int) -> None:
            total.add_(self.sketcher.of_parts(gradient, self.parts, start))

        self.hosted.visit_gradient(x, other, add)
        return total
