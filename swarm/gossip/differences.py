"""Compressed pushes: both ends of a link keep a reference, and a push is the difference from it.

The reference is the sender's model as the receiver last decoded it. The rounding error of one push
is therefore part of the next difference, and does not accumulate. Before each push the receiver
names the reference that it holds, which covers lost pushes, lost answers and restarts alike.
Without a common reference, the whole part is sent in float16.

Runs on the codec thread, one block at a time.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.gossip.messages import NAME_BYTES, Difference, Push
from murmura.protocols.gossip.settings import GossipSpec
from murmura.swarm.gossip.forecast import has_reference_files
from murmura.swarm.runtime.averaging.codecs import CODECS, Codec
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.tensors.wire import bytes_of, tensor_untrusted

_WHOLE: Final = CODECS["float16"]
_BLOCK: Final = 1 << 19
"""Elements that are encoded together. This is part of the wire format."""


class DifferenceCodec:
    """Converts between vectors (n,) float32 and bodies of uint8. A `base` of None means no reference.

    Args:
      folder: keeps the results in temporary files there, instead of in memory.
    """

    def __init__(self, name: str, folder: Path | None = None) -> None:
        self._codec = CODECS[name]
        self._folder = folder

    @classmethod
    def of(cls, spec: GossipSpec, parameters: int, folder: Path) -> DifferenceCodec | None:
        """Return a run's codec, or None if its pushes are exact."""
        if not spec.compresses:
            return None
        return cls(spec.codec, folder if has_reference_files(spec, parameters) else None)

    def body_bytes_max(self, elements: int) -> int:
        return max(_byte_count(codec, elements) for codec in (_WHOLE, self._codec))

    def encode(self, vector: Tensor, base: Tensor | None) -> Tensor:
        codec = self._codec_for(base)
        body = spool.in_file(_byte_count(codec, len(vector)), torch.uint8, self._folder)
        for span, places in _blocks(codec, len(vector), body):
            values = vector[span] if base is None else vector[span] - base[span]
            for place, encoded in zip(places, codec.encode(values), strict=True):
                place.data[:] = encoded.data
            if base is not None:
                spool.release(base[span])
        spool.release(body)
        return body

    def decode(self, body: Tensor, base: Tensor | None, elements: int) -> Tensor:
        """Return a new vector, which has the same bits on every machine."""
        codec = self._codec_for(base)
        vector = spool.in_file(elements, torch.float32, self._folder)
        for span, encoded in _blocks(codec, elements, body):
            values = codec.decode(encoded, span.stop - span.start)
            if base is not None:
                values += base[span]
                spool.release(base[span])
            spool.copy_into(vector[span], values)
        return vector

    def decode_untrusted(
        self, tensors: Sequence[WireTensor], base: Tensor | None, elements: int
    ) -> Tensor:
        """Like `decode`. Raises RemoteProtocolError only; the result may be non-finite."""
        if len(tensors) != 1:
            raise RemoteProtocolError("a difference must be one tensor")
        expected = TensorSpec("uint8", (_byte_count(self._codec_for(base), elements),))
        return self.decode(tensor_untrusted(tensors[0], expected, "a difference"), base, elements)

    def _codec_for(self, base: Tensor | None) -> Codec:
        return _WHOLE if base is None else self._codec


@dataclass(frozen=True, slots=True)
class Reference:
    """A part of a model as its receiver knows it. The default is no reference."""

    name: bytes = b""
    vector: Tensor | None = None


class Link:
    """The sender's end of a link, for one part."""

    def __init__(self, codec: DifferenceCodec) -> None:
        self._codec = codec
        self._reference = Reference()
        self._sent: tuple[Difference, Tensor] | None = None
        """The last push, which may or may not have arrived."""

    def encode(self, push: Push, vector: Tensor, held: bytes) -> tuple[Difference, Tensor]:
        """Return the message and the body for a receiver that holds the reference named `held`."""
        self._reference = self._common_reference(push, held, len(vector))
        message = Difference(push, self._reference.name, secrets.token_bytes(NAME_BYTES))
        self._sent = message, self._codec.encode(vector, self._reference.vector)
        return self._sent

    def _common_reference(self, push: Push, held: bytes, elements: int) -> Reference:
        if self._sent is None:
            return Reference()
        sent, body = self._sent
        if sent.push.epoch != push.epoch:  # an unrelated model, which needs more bits
            return Reference()
        if held == sent.name:
            return Reference(held, self._codec.decode(body, self._reference.vector, elements))
        return self._reference if held == sent.base else Reference()


def _spans(elements: int) -> list[slice]:
    return [slice(start, min(start + _BLOCK, elements)) for start in range(0, elements, _BLOCK)]


def _byte_count(codec: Codec, elements: int) -> int:
    lengths = (span.stop - span.start for span in _spans(elements))
    return sum(spec.byte_count for length in lengths for spec in codec.specs(length))


def _blocks(codec: Codec, elements: int, body: Tensor) -> Iterator[tuple[slice, list[WireTensor]]]:
    """Yield each block of a vector, and views of its encoding in `body`."""
    data = bytes_of(body)
    for span in _spans(elements):
        tensors: list[WireTensor] = []
        for spec in reversed(codec.specs(span.stop - span.start)):  # scales first, for alignment
            tensors.insert(0, WireTensor(spec, data[: spec.byte_count]))
            data = data[spec.byte_count :]
        yield span, tensors
        advance()
