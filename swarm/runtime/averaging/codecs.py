"""Wire encodings of a chunk. Sums are always computed in float32."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final, Protocol

import torch
from torch import Tensor

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting.device import send
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.finite import is_finite, largest
from murmura.swarm.runtime.tensors import e3m0
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire

BLOCK: Final = 1024
"""Elements per scale in `int8`. This adds 0.4% and confines an outlier's effect to its block."""
_FLOAT16_MAX: Final = 65504.0
_CPU: Final = torch.device("cpu")


class Codec(Protocol):
    """Encodes float32 values for the wire and decodes them. Used on the codec thread."""

    name: str
    direct: bool
    """Whether the wire format is the tensor's own memory."""

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        """Return the dtypes and shapes of the encoding of `elements` values."""
        ...

    def encode(self, values: Tensor) -> tuple[WireTensor, ...]:
        """Encode (n,) float32. May share its memory."""
        ...

    def decode(self, tensors: Sequence[WireTensor], elements: int) -> Tensor:
        """Return (n,) float32 from tensors that match `specs`. Non-finite values are preserved."""
        ...


class BlockCodec(ABC):
    """A codec of an outer method. Blocks are encoded independently, into one or two tensors.

    `decode` gets untrusted bytes. It raises RemoteProtocolError if they are malformed, and must give
    the same bits on every machine.
    """

    name: str
    direct = False
    block = 1
    """A power of two, at most 2**19. Chunks start at multiples of it."""

    @abstractmethod
    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        """Return the dtypes and shapes of the encoding of `elements` values."""

    @abstractmethod
    def encode(self, values: Tensor) -> tuple[WireTensor, ...]:
        """Encode (n,) float32."""

    @abstractmethod
    def decode(self, tensors: Sequence[WireTensor], elements: int) -> Tensor:
        """Return (n,) float32 from tensors that match `specs`."""

    def at(self, start: int) -> BlockCodec:
        """Return the codec of a chunk that starts at this element, if the encoding varies by position."""
        return self

    def of_means(self, members: int) -> Codec:
        """Return the codec of the combined proposals of `members` peers."""
        return self

    def rounded(self, values: Tensor) -> Tensor:
        """Return what a receiver would get."""
        return self.decode(self.encode(values), len(values))


class Plain:
    """A cast to a floating-point dtype. Values beyond the range of float16 are clamped."""

    def __init__(self, dtype: torch.dtype) -> None:
        self.name = str(dtype).removeprefix("torch.")
        self._dtype = dtype
        self.direct = dtype == torch.float32

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        return (TensorSpec(self.name, (elements,)),)

    def encode(self, values: Tensor) -> tuple[WireTensor, ...]:
        if self._dtype == torch.float16:
            values = values.clamp(-_FLOAT16_MAX, _FLOAT16_MAX)
        return (to_wire(values.to(self._dtype)),)

    def decode(
        self, tensors: Sequence[WireTensor], elements: int, device: torch.device = _CPU
    ) -> Tensor:
        return send(from_wire(tensors[0]), device).to(torch.float32)


class Int8:
    """Blockwise 8-bit quantization. The error is at most 1/254 of the block's largest value."""

    name = "int8"
    direct = False

    def __init__(self, block: int = BLOCK) -> None:
        self._block = block

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        blocks = -(-elements // self._block)
        return TensorSpec("int8", (elements,)), TensorSpec("float32", (blocks,))

    def encode(self, values: Tensor) -> tuple[WireTensor, ...]:
        elements = values.numel()
        quantized = values.new_empty(elements, dtype=torch.int8)
        scales = torch.empty(-(-elements // self._block), device=values.device)
        for start, end, rows in self._pieces(elements):
            block = values[start:end].view(rows, -1)
            first = start // self._block
            scale = torch.maximum(block.amax(1), -block.amin(1)).div_(127.0)
            scales[first : first + rows] = scale
            # A block of zeros has scale 0, and must stay zero.
            inverse = torch.where(scale > 0, scale.reciprocal(), 0.0).nan_to_num_(posinf=0.0)
            # Converting through int16 is ten times as fast as float32 to int8 directly.
            rounded = torch.mul(block, inverse[:, None]).round_().to(torch.int16)
            quantized[start:end].view(rows, -1).copy_(rounded)
        return to_wire(quantized), to_wire(scales)

    def decode(
        self, tensors: Sequence[WireTensor], elements: int, device: torch.device = _CPU
    ) -> Tensor:
        quantized = send(from_wire(tensors[0]), device)
        scales = send(from_wire(tensors[1]), device)
        values = quantized.to(torch.float32)
        for start, end, rows in self._pieces(elements):
            first = start // self._block
            values[start:end].view(rows, -1).mul_(scales[first : first + rows, None])
        return values

    def bound(self, tensors: Sequence[WireTensor]) -> float:
        """Return an upper bound of the absolute values, without decoding them."""
        return 128 * largest(from_wire(tensors[1]))

    def _pieces(self, elements: int) -> list[tuple[int, int, int]]:
        """Return (start, end, blocks) of the whole blocks, and of the rest."""
        blocks = elements // self._block
        whole = blocks * self._block
        pieces = [(0, whole, blocks)] if whole else []
        return pieces + ([(whole, elements, 1)] if whole < elements else [])


class E3M0:
    """4-bit floats, see `swarm.runtime.tensors.e3m0`. Values beyond their range are clamped."""

    name = "e3m0"
    direct = False

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        return (TensorSpec("uint8", (e3m0.byte_count(elements),)),)

    def encode(self, values: Tensor) -> tuple[WireTensor, ...]:
        try:
            return (to_wire(e3m0.encode(values)),)
        except NonFiniteError:
            return (to_wire(e3m0.encode(values.clamp(-e3m0.VALUE_MAX, e3m0.VALUE_MAX))),)

    def decode(self, tensors: Sequence[WireTensor], elements: int) -> Tensor:
        return e3m0.decode_untrusted(from_wire(tensors[0]), elements)


CODECS: Final[dict[str, Codec]] = {
    codec.name: codec
    for codec in (Plain(torch.float32), Plain(torch.float16), Plain(torch.bfloat16), Int8(), E3M0())
}


def codec_of_means(codec: Codec, members: int = MEMBERS_MAX) -> Codec:
    """Return the codec of means. Its error is not averaged away, so 4 bits are too few."""
    if isinstance(codec, BlockCodec):
        return codec.of_means(members)
    return CODECS["int8"] if codec.name == E3M0.name else codec


def codec_at(codec: Codec, start: int) -> Codec:
    """Return the codec of the chunk of a vector that starts at this element."""
    return codec.at(start) if isinstance(codec, BlockCodec) else codec


def decode_untrusted(codec: Codec, tensors: Sequence[WireTensor], elements: int) -> Tensor:
    """Validate and decode a chunk from a peer. Raises RemoteProtocolError only."""
    specs = tuple(tensor.spec for tensor in tensors)
    if specs != codec.specs(elements):
        raise RemoteProtocolError(f"a chunk is not {elements} values in {codec.name}")
    values = codec.decode(tensors, elements)
    if not is_finite(values):
        raise RemoteProtocolError("a chunk has values that are not finite")
    return values
