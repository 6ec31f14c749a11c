"""Serves `protocols.moe.layer_calls` with this node's experts.

An expert adds up the gradients of all trainers, and steps once they cover `training.batch` sequences.
It therefore takes the steps of a single process, however the trainers divide the work.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final, TypeAlias, TypeVar

import torch
from torch import Tensor

from murmura.moe.calls.kept_passes import KeptPasses
from murmura.moe.calls.rpcs import LAYER
from murmura.moe.calls.server import Expert, ExpertServer, as_refusals
from murmura.moe.huggingface.expert_pass import ExpertPass
from murmura.moe.huggingface.rows import Result, RowCodec, Rows
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.layer_calls import LayerCall, LayerReply, Microbatch
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal, WireTensor
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.errors import StepInterruptedError
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.hosting.module import GRADIENT_MAX, HostedModule
from murmura.swarm.runtime.hosting.schedule import learning_rate

log = logging.getLogger(__name__)

T = TypeVar("T")
Experts: TypeAlias = Mapping[int, Expert]
"""Those of a call, by their index and in its order."""

_ROUNDING: Final = 1e-6
"""A microbatch that takes several calls counts in fractions of sequences."""


class LayerHost:
    """A trainer that `is_faulty` gets answers, but its gradients train no expert."""

    def __init__(
        self,
        run: RunSpec,
        server: ExpertServer,
        compute: ComputeThread,
        *,
        is_faulty: Callable[[PeerID], bool],
    ) -> None:
        model = run.model.require(HuggingFaceSpec)
        self._run = run
        self._spec = run.settings(MoeSpec)
        self._server = server
        self._compute = compute
        self._is_faulty = is_faulty
        self.codec = RowCodec(self._spec, model.width)
        self.keeps_activations = self._spec.keep_activations
        self.kept = KeptPasses(compute.spare_bytes, life_s=run.deadlines.ceiling_s)
        self.uids = [tuple(grid.uids()) for grid in self._spec.grids(model.layers)]
        """By layer and index."""

    def wire(self) -> Mapping[str, Endpoint]:
        return LAYER.serve(self.answer)

    @LAYER.handler
    async def answer(self, incoming: Incoming, call: LayerCall) -> Answer:
        """Handle a peer's call. Raises Refusal, RemoteProtocolError."""
        if call.layer >= len(self.uids) or max(call.experts) >= len(self.uids[call.layer]):
            raise RemoteProtocolError("that expert is not part of this run")
        if call.backward is not None and self._is_faulty(incoming.peer):
            weightless = Microbatch(sequences=0.0, step=0)
            call = replace(call, backward=replace(call.backward, microbatch=weightless))
        try:
            return await self._queue(self._answer, call, incoming.peer, incoming.tensors)
        except RuntimeError as error:
            if not is_device_full(error):
                raise
            log.warning("out of memory: layer=%d peer=%s", call.layer, incoming.peer)
            raise Refusal("busy", "the device is out of memory", 1.0) from error

    async def apply(self, call: LayerCall, rows: Rows) -> tuple[LayerReply, Result]:
        """Handle this node's own call, without encoding. Raises Refusal, torch.OutOfMemoryError."""
        return await self._queue(self._apply, call, rows)

    async def _queue(self, work: Callable[..., T], call: LayerCall, *body: object) -> T:
        experts = {
            index: self._server.find(self.uids[call.layer][index], generation)
            for index, generation in zip(call.experts, call.generations, strict=True)
        }
        try:
            with as_refusals():
                return await self._compute.run(work, experts, call, *body)
        except StepInterruptedError as error:
            raise Refusal("draining", "this node is shutting down") from error
        except RuntimeError as error:
            if is_device_full(error):
                with as_refusals():
                    await self._compute.run_own(self.kept.clear)
            raise

    # --- on the compute thread ---

    def _answer(
        self, experts: Experts, call: LayerCall, peer: PeerID, wires: Sequence[WireTensor]
    ) -> Answer:
        device = experts[call.experts[0]].hosted.device
        grad_y: Tensor | None
        if call.ticket:
            if (work := self._take(experts, call, peer)) is None:
                raise Refusal("input-gone", "this node has not kept that forward pass")
            grad_y = self.codec.values_untrusted(wires, work.row_count, device)
        else:
            rows = self.codec.rows_untrusted(wires, call, device)
            work, grad_y = ExpertPass(_modules(experts), rows), rows.grad_y
        if grad_y is None:
            return LAYER.answer(*self._forward(work, call, peer, self.codec.encode_result))
        return LAYER.answer(*self._backward(experts, work, call, grad_y, self.codec.encode_result))

    def _apply(self, experts: Experts, call: LayerCall, rows: Rows) -> tuple[LayerReply, Result]:
        def beside_rows(result: Result) -> Result:
            return replace(result, values=result.values.to(rows.x.device))

        work = self._take(experts, call, None) or ExpertPass(_modules(experts), rows)
        if rows.grad_y is None:
            return self._forward(work, call, None, beside_rows)
        return self._backward(experts, work, call, rows.grad_y, beside_rows)

    def _take(self, experts: Experts, call: LayerCall, caller: PeerID | None) -> ExpertPass | None:
        work = self.kept.take(caller, call.ticket)
        return work if work is not None and work.experts == _modules(experts) else None

    def _forward(
        self, work: ExpertPass, call: LayerCall, caller: PeerID | None, pack: Callable[[Result], T]
    ) -> tuple[LayerReply, T]:
        self.kept.expire()
        byte_count = work.kept_bytes(self._spec.hidden)
        keeps = call.keep and self.kept.has_room(byte_count, work.experts[call.experts[0]].device)
        packed = pack(work.forward(keeps=keeps))
        ticket = self.kept.add(caller, work, byte_count) if keeps else 0
        return LayerReply(_versions(work, call), ticket), packed

    def _backward(
        self,
        experts: Experts,
        work: ExpertPass,
        call: LayerCall,
        grad_y: Tensor,
        pack: Callable[[Result], T],
    ) -> tuple[LayerReply, T]:
        """A stale gradient is passed on, but trains no expert."""
        assert call.backward is not None
        microbatch = call.backward.microbatch
        result, gradients = work.backward(grad_y)
        packed = pack(result)  # first, because a call that runs out of memory is repeated
        lengths = _lengths(gradients)
        versions = call.backward.versions
        with HostedModule.stepping_together(_modules(experts).values()):
            for (index, expert), version in zip(experts.items(), versions, strict=True):
                if self._server.admits_gradient(expert, expert.epoch, version):
                    self._accumulate(
                        expert, gradients.pop(index, ()), lengths.get(index, 0.0), microbatch
                    )
                is_due = expert.sequences >= self._run.training.batch - _ROUNDING
                if is_due and not self._server.is_final:
                    self._step(expert, microbatch.step)
        return LayerReply(_versions(work, call)), packed

    def _accumulate(
        self, expert: Expert, gradients: Sequence[Tensor], length: float, microbatch: Microbatch
    ) -> None:
        """Clip each call's gradient, so that a faulty trainer cannot drown out the others."""
        sequences = min(microbatch.sequences, self._run.training.batch)
        limit = sequences * (self._run.optimizer.clip_norm or GRADIENT_MAX)
        if not math.isfinite(length):
            return
        if length > limit:
            gradients = [gradient * (limit / length) for gradient in gradients]
        if gradients:
            expert.hosted.accumulate(gradients)
        expert.sequences += sequences

    def _step(self, expert: Expert, step: int) -> None:
        rate = learning_rate(self._run.optimizer, step=step, steps=self._run.training.steps)
        gradient = expert.hosted.gradient().div_(expert.sequences)
        expert.sequences = 0.0
        expert.hosted.apply(gradient, rate=self._spec.expert_rate * rate)
        expert.stats.steps += 1


def _lengths(gradients: Mapping[int, Sequence[Tensor]]) -> dict[int, float]:
    """Return the norm of each expert's gradient, with one wait for the device."""
    norms = [torch.linalg.vector_norm(each) for own in gradients.values() for each in own]
    found = iter(torch.stack(norms).tolist() if norms else ())
    return {index: math.hypot(*islice(found, len(own))) for index, own in gradients.items()}


def _modules(experts: Experts) -> dict[int, HostedModule]:
    return {index: expert.hosted for index, expert in experts.items()}


def _versions(work: ExpertPass, call: LayerCall) -> tuple[int, ...]:
    return tuple(work.experts[index].version for index in call.experts)
