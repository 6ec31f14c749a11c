"""Calls an expert with random rows in both directions, so that a node can audit without training."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, replace
from typing import Final, Protocol

import torch
from torch import Tensor

from murmura.moe.calls.layer_samples import LayerRequest, LayerResponse
from murmura.moe.calls.rpcs import EXPERT, LAYER
from murmura.moe.calls.samples import ROWS_CHECKED, Sample, Source, expert_sample
from murmura.moe.calls.server import answer_rows_untrusted
from murmura.moe.huggingface.rows import RowCodec, Rows
from murmura.protocols.moe.layer_calls import SKIPPED, BackwardPass, LayerCall, Microbatch
from murmura.protocols.moe.messages import Backward, Forward
from murmura.protocols.moe.settings import layer_of
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.tensors.wire import to_wire

_TIMEOUT_S: Final = 30.0
_GRADIENT_SCALE: Final = 1e-12
"""Far below AdamW's epsilon, so an expert that steps after every call follows only its momentum."""


class Prober(Protocol):
    async def __call__(self, source: Source, *, may_train: bool = True) -> list[Sample]:
        """Without `may_train`, omit a call that would change the expert. Raises CALL_FAILURES."""


@dataclass(frozen=True, slots=True)
class ExpertProbe:
    """For the `expert` service."""

    resources: Resources
    width: int
    dtype: str = "float32"

    async def __call__(self, source: Source, *, may_train: bool = True) -> list[Sample]:
        x, grad_y = await self.resources.codec.run_own(_random_rows, self.width, self.dtype)
        name = str(source.uid), source.generation
        forward = await self._ask(source, Forward(*name), x)
        if not may_train:
            return [forward]
        return [forward, await self._ask(source, Backward(*name, forward.versions[0]), x, grad_y)]

    async def _ask(self, source: Source, call: Forward | Backward, *sent: Tensor) -> Sample:
        caller = self.resources.caller
        wires = [to_wire(tensor) for tensor in sent]
        response = await EXPERT.exchange(caller, source.host, call, wires, timeout_s=_TIMEOUT_S)
        with caller.guard.blaming(source.host):
            values = answer_rows_untrusted(response.tensors, sent[0], (self.width,))
        sample = await self.resources.codec.run_own(
            expert_sample, response.message.version, sent[0], values, *sent[1:]
        )
        assert sample is not None
        return sample


@dataclass(frozen=True, slots=True)
class LayerProbe:
    """For the `expert-layer` service. Its gradient counts for no sequence, and so trains nothing."""

    resources: Resources
    codec: RowCodec

    async def __call__(self, source: Source, *, may_train: bool = True) -> list[Sample]:
        call = LayerCall(layer_of(source.uid), source.uid.place, (source.generation,))
        forward = await self._ask(source, call)
        backward = BackwardPass(Microbatch(sequences=0.0, step=0), forward.versions[:1])
        return [forward, await self._ask(source, replace(call, backward=backward))]

    async def _ask(self, source: Source, call: LayerCall) -> Sample:
        caller = self.resources.caller
        request = await self.resources.codec.run_own(self._request, call)
        response = await LAYER.exchange(
            caller, source.host, call, request.wires, timeout_s=_TIMEOUT_S
        )
        with caller.guard.blaming(source.host):
            sample = await self.resources.codec.run_own(
                lambda: LayerResponse(self.codec, request, response).sample(0)
            )
        assert sample is not None
        return sample

    def _request(self, call: LayerCall) -> LayerRequest:
        x, grad_y = _random_rows(self.codec.width, "float32")
        choices = torch.full((len(x), self.codec.k), SKIPPED)
        choices[:, 0] = call.experts[0]
        weights = torch.full(choices.shape, 1 / self.codec.k)
        rows = Rows(choices, weights, x, grad_y if call.backward else None)
        return LayerRequest(call, rows, self.codec.encode_rows(rows))


def _random_rows(width: int, dtype: str) -> tuple[Tensor, Tensor]:
    """Return x and grad_y."""
    generator = torch.Generator().manual_seed(secrets.randbits(63))
    rows = torch.randn(2, ROWS_CHECKED, width, generator=generator, dtype=getattr(torch, dtype))
    return rows[0], _GRADIENT_SCALE * rows[1]
