"""The tensor work of generation at one stage. Runs on the compute thread, between training calls."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.protocols.run.model import LayeredModelSpec
from murmura.protocols.staged_inference.calls import TOP_LOGITS, FeedCall, Shapes, Weights
from murmura.protocols.staged_inference.sessions import RefusedError
from murmura.protocols.wire.activations import BLOCK
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.kinds.models.base import Cache
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.runtime.averaging.codecs import CODECS, Codec, Int8
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.device import free_bytes, precision
from murmura.swarm.runtime.hosting.finite import require_finite
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire

Fed: TypeAlias = tuple[Cache, tuple[WireTensor, ...]]

_CODECS: Final[dict[str, Codec]] = {"bfloat16": CODECS["bfloat16"], "int8": Int8(BLOCK)}
_DEVICE_SHARE: Final = 0.125
"""Fraction of a GPU's free memory. A larger copy of the parameters stays on the host."""


@dataclass(frozen=True, slots=True)
class CacheSize:
    context: int
    token_bytes: int


@dataclass(frozen=True, slots=True)
class NextToken:
    """A call that extends a session's cache by one token."""

    cache: Cache
    call: FeedCall
    sent: Sequence[WireTensor]


class Decoder:
    """Keeps earlier parameters for sessions. Large copies are spooled to `folder`."""

    def __init__(
        self, model: LayeredModelSpec, shapes: Shapes, stage: int, folder: Path | None
    ) -> None:
        self.stage = stage
        self.copies: dict[int, Tensor] = {}
        self.untuned: Tensor | None = None
        """The parameters of the pretrained model, while sessions use them."""
        self._kind = model_kind(model)
        self._shapes = shapes
        self._is_last = stage + 1 == shapes.stages
        self._folder = folder
        # Inference mode is faster, but bypasses the blockwise products of compact frozen weights.
        self._no_grad = torch.no_grad if model.lora else torch.inference_mode

    def measure(self, hosted: HostedModule) -> CacheSize:
        """Decode one token. Raises DataError if the model cannot."""
        (spec,) = self._shapes.inputs(self.stage, 1)
        x = torch.ones(spec.shape, dtype=getattr(torch, spec.dtype))
        call = FeedCall(session=0, stage=self.stage, weights=Weights(0, None), position=0, count=1)
        cache, _ = self.feed(hosted, None, call, [to_wire(x)])
        return CacheSize(self._kind.session_context(), cache.nbytes)

    def feed(
        self,
        hosted: HostedModule,
        cache: Cache | None,
        call: FeedCall,
        sent: Sequence[WireTensor],
        discard: int = 0,
    ) -> Fed:
        """Return the extended cache and the stage's output. Raises RefusedError, NonFiniteError."""
        cache = cache or self._kind.open_cache(hosted.module)
        if call.revision and not cache.can_rewind:
            raise RefusedError("not-here", "this model cannot take back drafts")
        with self._parameters(hosted, call.weights), self._no_grad(), precision(hosted.device):
            if call.revision:
                cache.rewind(discard)
            x = self._decode(call, sent).to(hosted.device)
            feed = (
                cache.feed_each if self._is_last and (call.targets or call.drafts) else cache.feed
            )
            return cache, self._encode(hosted, call, feed(hosted.module, x))

    def feed_together(
        self, hosted: HostedModule, tokens: Sequence[NextToken], *, bytes_max: int
    ) -> list[Fed]:
        """Like `feed` for sessions with the same weights. A batch may copy `bytes_max` of caches."""
        caches = [token.cache for token in tokens]
        if len(caches) == 1 or len(caches) * max(cache.nbytes for cache in caches) > bytes_max:
            return [self.feed(hosted, token.cache, token.call, token.sent) for token in tokens]
        weights = tokens[0].call.weights
        with self._parameters(hosted, weights), self._no_grad(), precision(hosted.device):
            xs = [self._decode(token.call, token.sent).to(hosted.device) for token in tokens]
            pairs = zip(tokens, self._kind.feed_together(hosted.module, caches, xs), strict=True)
            return [(token.cache, self._encode(hosted, token.call, y)) for token, y in pairs]

    def keep(self, hosted: HostedModule) -> None:
        """Copy the trained parameters before a step changes them."""
        self.copies[hosted.version] = self._copy(hosted)

    def prune(self, steps: Collection[int]) -> None:
        self.copies = {step: copy for step, copy in self.copies.items() if step in steps}

    def _decode(self, call: FeedCall, sent: Sequence[WireTensor]) -> Tensor:
        if self.stage == 0 or call.sent_as == "exact":
            return from_wire(sent[0])
        values = _CODECS[call.sent_as].decode(sent, call.count * self._shapes.width)
        return values.view(1, call.count, -1).to(getattr(torch, self._shapes.dtype))

    def _encode(self, hosted: HostedModule, call: FeedCall, y: Tensor) -> tuple[WireTensor, ...]:
        if not self._is_last:
            y = y.to("cpu", hosted.flat.dtype)
            require_finite(y)
            codec = _CODECS.get(call.reply_as)
            return codec.encode(y.reshape(-1).float()) if codec else (to_wire(y),)
        if call.targets:
            return (_losses(y[0], call.targets),)
        return _likeliest(y[0, -1 - call.drafts :].to("cpu", torch.float32))

    def _copy(self, hosted: HostedModule) -> Tensor:
        flat = hosted.flat.detach()
        device = hosted.device
        fits = device.type != "cpu" and flat.nbytes <= _DEVICE_SHARE * free_bytes(device)
        return flat.to(device, copy=True) if fits else spool.clone(flat, self._folder)

    def _untuned(self, hosted: HostedModule) -> Tensor:
        if (vector := self.untuned) is None:
            vector = self._copy(hosted)
            try:
                self._kind.fill_untuned(hosted.module, hosted.layout.views(vector))
            except DataError as error:
                raise RefusedError("not-here", "this node has no pretrained weights") from error
            self.untuned = vector
        return vector

    def _parameters(self, hosted: HostedModule, weights: Weights) -> AbstractContextManager[None]:
        if weights.untuned:
            return hosted.using(self._untuned(hosted))
        step = weights.step
        if step is None or step == hosted.version:
            return nullcontext()
        if step not in self.copies:  # the session was opened while that step was being replaced
            raise RefusedError("step-passed", f"the weights of step {step} are gone")
        return hosted.using(self.copies[step])


def _likeliest(logits: Tensor) -> tuple[WireTensor, WireTensor]:
    require_finite(logits)
    top = min(TOP_LOGITS, logits.size(1))
    tokens = torch.from_numpy(logits.numpy().argpartition(-top)[:, -top:])  # faster than topk
    return to_wire(tokens.int().flatten()), to_wire(logits.gather(1, tokens).flatten())


def _losses(logits: Tensor, targets: Sequence[int]) -> WireTensor:
    labels = torch.tensor(targets, device=logits.device)
    losses = F.cross_entropy(logits.float(), labels, reduction="none").to("cpu")
    require_finite(losses)
    return to_wire(losses)
