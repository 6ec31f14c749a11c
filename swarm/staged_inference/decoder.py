"""The tensor work of generation at one stage. Runs on the compute thread, between training calls."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.run.model import LayeredModelSpec
from murmura.protocols.staged_inference.calls import TOP_LOGITS, Shapes
from murmura.protocols.staged_inference.sessions import RefusedError
from murmura.swarm.calls import WireTensor
from murmura.swarm.hosting import spool
from murmura.swarm.hosting.device import free_bytes, precision
from murmura.swarm.hosting.finite import require_finite
from murmura.swarm.hosting.module import HostedModule
from murmura.swarm.kinds.models.base import Cache
from murmura.swarm.kinds.models.registry import model_kind
from murmura.swarm.tensors.wire import from_wire, to_wire

_DEVICE_SHARE: Final = 0.125
"""Fraction of a GPU's free memory. A larger copy of the parameters stays on the host."""


@dataclass(frozen=True, slots=True)
class CacheSize:
    context: int
    token_bytes: int


class Decoder:
    """Keeps earlier parameters for sessions. Large copies are spooled to `folder`."""

    def __init__(
        self, model: LayeredModelSpec, shapes: Shapes, stage: int, folder: Path | None
    ) -> None:
        self.stage = stage
        self.copies: dict[int, Tensor] = {}
        self._kind = model_kind(model)
        self._shapes = shapes
        self._folder = folder
        # Inference mode is faster, but bypasses the blockwise products of compact frozen weights.
        self._no_grad = torch.no_grad if model.lora else torch.inference_mode

    def measure(self, hosted: HostedModule) -> CacheSize:
        """Decode one token. Raises DataError if the model cannot."""
        (spec,) = self._shapes.inputs(self.stage, 1)
        x = torch.ones(spec.shape, dtype=getattr(torch, spec.dtype))
        cache, _ = self.feed(hosted, None, None, to_wire(x))
        return CacheSize(self._kind.session_context(), cache.nbytes)

    def feed(
        self, hosted: HostedModule, cache: Cache | None, step: int | None, sent: WireTensor
    ) -> tuple[Cache, tuple[WireTensor, ...]]:
        """Return the extended cache and the stage's output. Raises RefusedError, NonFiniteError."""
        cache = cache or self._kind.open_cache(hosted.module)
        with self._parameters(hosted, step), self._no_grad(), precision(hosted.device):
            y = cache.feed(hosted.module, from_wire(sent).to(hosted.device))
            if self.stage + 1 < self._shapes.stages:
                y = y.to("cpu", hosted.flat.dtype)
                require_finite(y)
                return cache, (to_wire(y),)
            logits = y[0, -1].to("cpu", torch.float32).numpy()
        require_finite(torch.from_numpy(logits))
        top = min(TOP_LOGITS, len(logits))
        tokens = logits.argpartition(-top)[-top:].astype("int32")  # faster than torch.topk
        return cache, (to_wire(torch.from_numpy(tokens)), to_wire(torch.from_numpy(logits[tokens])))

    def keep(self, hosted: HostedModule) -> None:
        """Copy the trained parameters before a step changes them."""
        flat = hosted.flat.detach()
        device = hosted.device
        fits = device.type != "cpu" and flat.nbytes <= _DEVICE_SHARE * free_bytes(device)
        self.copies[hosted.version] = (
            flat.to(device, copy=True) if fits else spool.clone(flat, self._folder)
        )

    def prune(self, steps: Collection[int]) -> None:
        self.copies = {step: copy for step, copy in self.copies.items() if step in steps}

    def _parameters(self, hosted: HostedModule, step: int | None) -> AbstractContextManager[None]:
        if step is None or step == hosted.version:
            return nullcontext()
        if step not in self.copies:  # the session was opened while that step was being replaced
            raise RefusedError("step-passed", f"the weights of step {step} are gone")
        return hosted.using(self.copies[step])
