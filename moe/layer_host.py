"""Serves `protocols.moe.layer_calls` with this node's experts.

An expert adds up the gradients of all trainers, and steps once they cover `training.batch` sequences.
It therefore takes the steps of a single process, however the trainers divide the work.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeVar

import torch
from torch import Tensor

from murmura.moe.huggingface.rows import Result, RowCodec, Rows
from murmura.moe.rpcs import LAYER
from murmura.moe.server import Expert, ExpertServer, as_refusals
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.layer_calls import BackwardPass, LayerCall, LayerReply, Microbatch
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.calls import Answer, Incoming, Refusal, WireTensor
from murmura.swarm.calls.endpoints import Endpoint
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.hosting.device import precision
from murmura.swarm.hosting.errors import StepInterruptedError
from murmura.swarm.hosting.finite import require_finite
from murmura.swarm.hosting.memory import is_device_full
from murmura.swarm.hosting.module import GRADIENT_MAX
from murmura.swarm.hosting.schedule import learning_rate

log = logging.getLogger(__name__)

T = TypeVar("T")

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
            return await self._queue(self._answer, call, incoming.tensors)
        except RuntimeError as error:
            if not is_device_full(error):
                raise
            log.warning("out of memory: layer=%d peer=%s", call.layer, incoming.peer)
            raise Refusal("busy", "the device is out of memory", 1.0) from error

    async def apply(self, call: LayerCall, rows: Rows) -> tuple[LayerReply, Result]:
        """Handle this node's own call, without encoding. Raises Refusal, torch.OutOfMemoryError."""
        return await self._queue(self._apply, call, rows)

    async def _queue(self, work: Callable[..., T], call: LayerCall, body: object) -> T:
        experts = [
            self._server.find(self.uids[call.layer][index], generation)
            for index, generation in zip(call.experts, call.generations, strict=True)
        ]
        try:
            with as_refusals():
                return await self._compute.run(work, experts, call, body)
        except StepInterruptedError as error:
            raise Refusal("draining", "this node is shutting down") from error

    # --- on the compute thread ---

    def _answer(
        self, experts: Sequence[Expert], call: LayerCall, wires: Sequence[WireTensor]
    ) -> Answer:
        reply, result = self._apply(experts, call, self.codec.rows_untrusted(wires, call))
        return LAYER.answer(reply, self.codec.encode_result(result))

    def _apply(
        self, experts: Sequence[Expert], call: LayerCall, rows: Rows
    ) -> tuple[LayerReply, Result]:
        if call.backward is None:
            result = _forward(experts, rows)
        else:
            result = self._backward(experts, rows, call.backward)
            for expert in () if self._server.is_final else experts:
                if expert.sequences >= self._run.training.batch - _ROUNDING:
                    self._step(expert, call.backward.microbatch.step)
        return LayerReply(tuple(expert.hosted.version for expert in experts)), result

    def _backward(self, experts: Sequence[Expert], rows: Rows, backward: BackwardPass) -> Result:
        """Recompute the forward pass. A stale gradient is passed on, but trains no expert."""
        assert rows.grad_y is not None
        device = experts[0].hosted.device
        x = rows.x.to(device)
        weights = rows.weights.to(device)
        grad_y = rows.grad_y.to(device)
        grad_x = torch.zeros_like(x)
        grad_weights = torch.zeros_like(weights)
        versions = dict(zip((expert.uid for expert in experts), backward.versions, strict=True))
        for expert, index, slots in _assigned(experts, rows):
            inputs = [x[index].requires_grad_(), weights[index, slots].requires_grad_()]
            of_x, of_weights, *of_parameters = torch.autograd.grad(
                _weighted(expert, *inputs), [*inputs, *expert.hosted.weights], grad_y[index]
            )
            grad_x.index_add_(0, index, of_x)
            grad_weights[index, slots] = of_weights
            if self._server.admits_gradient(expert, expert.epoch, versions[expert.uid]):
                self._accumulate(expert, of_parameters, backward.microbatch)
        require_finite(grad_x, grad_weights)
        return Result(grad_x.cpu(), grad_weights.cpu())

    def _accumulate(
        self, expert: Expert, gradients: Sequence[Tensor], microbatch: Microbatch
    ) -> None:
        """Clip each call's gradient, so that a faulty trainer cannot drown out the others."""
        sequences = min(microbatch.sequences, self._run.training.batch)
        limit = sequences * (self._run.optimizer.clip_norm or GRADIENT_MAX)
        length = math.hypot(*map(torch.linalg.vector_norm, gradients))
        if not math.isfinite(length):
            return
        if length > limit:
            gradients = [gradient * (limit / length) for gradient in gradients]
        expert.hosted.accumulate(gradients)
        expert.sequences += sequences

    def _step(self, expert: Expert, step: int) -> None:
        rate = learning_rate(self._run.optimizer, step=step, steps=self._run.training.steps)
        gradient = expert.hosted.gradient().div_(expert.sequences)
        expert.sequences = 0.0
        expert.hosted.apply(gradient, rate=self._spec.expert_rate * rate)
        expert.stats.steps += 1


@torch.no_grad()
def _forward(experts: Sequence[Expert], rows: Rows) -> Result:
    device = experts[0].hosted.device
    x = rows.x.to(device)
    weights = rows.weights.to(device)
    y = torch.zeros_like(x)
    for expert, index, slots in _assigned(experts, rows):
        if len(index):
            y.index_add_(0, index, _weighted(expert, x[index], weights[index, slots]))
    require_finite(y)
    return Result(y.cpu())


def _assigned(experts: Sequence[Expert], rows: Rows) -> Iterator[tuple[Expert, Tensor, Tensor]]:
    """Yield each expert with the rows and columns of `choices` that name it, on its device."""
    for expert in experts:
        places = (rows.choices == expert.uid.place[0]).nonzero().to(expert.hosted.device)
        yield expert, places[:, 0], places[:, 1]


def _weighted(expert: Expert, x: Tensor, weights: Tensor) -> Tensor:
    with precision(expert.hosted.device):
        y: Tensor = expert.hosted.module(x)
    return y * weights[:, None]
