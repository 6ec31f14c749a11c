"""Encodes and decodes the activations and gradients between stages. `shapes.as_sent` gives the wire format."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, TypeAlias

import torch
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.boundary import BLOCK
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.sequences import IGNORED
from murmura.swarm.pipeline.transfer.direct import EncodedTensor
from murmura.swarm.pipeline.transfer.shapes import as_sent
from murmura.swarm.runtime.averaging.codecs import CODECS, Codec, Int8
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.tensors import four_bits
from murmura.swarm.runtime.tensors.wire import (
    check_finite_untrusted,
    from_wire,
    tensor_untrusted,
    to_wire,
)

_CODECS: Final[dict[str, Codec]] = {"bfloat16": CODECS["bfloat16"], "int8": Int8(BLOCK)}

Outgoing: TypeAlias = Tensor | EncodedTensor
"""A stage's result on the host, which may be encoded already."""


def coding_error(run: RunSpec) -> float:
    """Return how far the code alone can set two nearly equal tensors apart, relative to their norm.

    Honest machines round slightly differently, which can change every code. Finer codes than int4 stay
    within the rounding of bfloat16.
    """
    return math.sqrt(2) * four_bits.ERROR if pipeline_of(run).activations == "int4" else 0.0


class Boundary:
    """The codec between the stages of one run."""

    def __init__(self, run: RunSpec, thread: ComputeThread) -> None:
        self._run = run
        self._thread = thread
        self._kind = pipeline_of(run).activations

    def off_device(self, tensor: Tensor) -> Outgoing:
        """Move a result to the host, on the compute thread.

        A GPU encodes it first, which is faster there and leaves less to copy. A CPU leaves that to
        `pack`, so that it overlaps with the next computation.
        """
        if not tensor.is_cpu and self._kind != "exact":
            try:
                return self._encode(tensor)
            except RuntimeError as error:
                if not is_device_full(error):
                    raise
        return tensor.cpu()

    async def pack(self, tensor: Outgoing) -> EncodedTensor:
        """Encode activations or their gradient for the wire. Raises ClosedError."""
        if not isinstance(tensor, Tensor):
            return tensor
        if self._kind == "exact":
            return (to_wire(tensor),)
        return await self._thread.run_own(self._encode, tensor)

    def as_received(self, tensor: Tensor) -> Tensor:
        """Return what the adjacent stage would decode. Blocks."""
        if self._kind == "exact":
            return tensor
        return self._decode(self._encode(tensor), tuple(tensor.shape)).to(tensor.dtype)

    def _encode(self, tensor: Tensor) -> EncodedTensor:
        if self._kind == "int4":
            return tuple(map(to_wire, four_bits.encode(tensor.float())))
        return _CODECS[self._kind].encode(tensor.reshape(-1).float())

    def _decode(self, sent: Sequence[WireTensor], shape: tuple[int, ...]) -> Tensor:
        if self._kind == "int4":
            return four_bits.decode(from_wire(sent[0]), from_wire(sent[1]), shape[2])
        return _CODECS[self._kind].decode(sent, math.prod(shape)).view(shape)

    def unpack_untrusted(self, sent: Sequence[WireTensor], wanted: TensorSpec, what: str) -> Tensor:
        """Validate and decode a received tensor, on a codec thread. Raises RemoteProtocolError only."""
        specs = as_sent(self._run, wanted)
        if len(sent) != len(specs):
            raise RemoteProtocolError(f"{what} must come as {len(specs)} tensors")
        if specs == (wanted,):
            tensor = tensor_untrusted(sent[0], wanted, what)
            if tensor.dtype is torch.int32:
                self._check_tokens_untrusted(tensor, what)
            return tensor
        if tuple(tensor.spec for tensor in sent) != specs:
            raise RemoteProtocolError(f"{what} must come as {self._kind}")
        dtype = getattr(torch, wanted.dtype)
        tensor = self._decode(sent, wanted.shape).to(dtype)
        check_finite_untrusted(tensor, what)
        return tensor

    def _check_tokens_untrusted(self, tokens: Tensor, what: str) -> None:
        """Refuse tokens that would index outside the model's matrices. Raises RemoteProtocolError."""
        model = pipeline_of(self._run).model
        if not model.has_tokenizer:  # every byte is valid
            return
        valid = tokens < model.vocabulary
        if what != "targets":
            valid &= ~tokens < model.vocabulary
        elif self._run.has_examples:
            valid &= (tokens >= 0) | (tokens == IGNORED)
            valid[:, 0] = tokens[:, 0].view(torch.float32).isfinite()  # the mean number of targets
        if not valid.all():
            raise RemoteProtocolError(f"{what} has tokens outside the model's vocabulary")
