"""A codec that sends the largest values of each block (SparseLoCo, arXiv:2508.15706).

Positions are Elias-Fano coded: their low bits as they are, and their high bits in unary. For k of
4,096 this takes 2 + log2(4096 / k) bits each, and the size does not depend on the values.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.protocols.averaging.sparse import BLOCK, UPDATES, SparseFormat, format_of_means
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.swarm.averaging.codecs import CODECS, BlockCodec, Codec
from murmura.swarm.calls import WireTensor
from murmura.swarm.tensors.wire import from_wire, to_wire


class TopK(BlockCodec):
    """A value is a sign, and one of evenly spaced magnitudes between its block's two scales."""

    block = BLOCK

    def __init__(self, form: SparseFormat = UPDATES) -> None:
        self.name = f"top{form.kept}x{form.value_bits}"
        self._form = form
        self._top_level = (1 << (form.value_bits - 1)) - 1

    def of_means(self, members: int) -> Codec:
        form = format_of_means(members, self._form.kept)
        return TopK(form) if form else CODECS["int8"]

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        blocks = -(-elements // BLOCK)
        return TensorSpec("uint8", (blocks, self._form.code_bytes)), TensorSpec(
            "bfloat16", (blocks, 2)
        )

    def encode(self, values: Tensor) -> tuple[WireTensor, ...]:
        form = self._form
        blocks = F.pad(values, (0, -len(values) % BLOCK)).view(-1, BLOCK)
        positions = blocks.abs().topk(form.kept, sorted=False).indices.sort().values
        chosen = blocks.gather(1, positions)
        scales, levels = self._quantize(chosen.abs())
        fields = (positions << form.value_bits | levels << 1 | (chosen < 0)).int()
        unary = torch.zeros(len(blocks), form.unary_bits, dtype=torch.uint8)
        unary.scatter_(1, (positions >> form.low_bits) + torch.arange(form.kept), 1)
        binary = (fields[:, :, None] >> self._shifts & 1).flatten(1).to(torch.uint8)
        packed = np.packbits(torch.cat([unary, binary], dim=1).numpy(), axis=1)
        return to_wire(torch.from_numpy(packed)), to_wire(scales)

    def decode(self, tensors: Sequence[WireTensor], elements: int) -> Tensor:
        form, (packed, scales) = self._form, map(from_wire, tensors)
        bits = torch.from_numpy(np.unpackbits(packed.numpy(), axis=1, count=form.code_bits))
        unary, binary = bits[:, : form.unary_bits], bits[:, form.unary_bits :]
        if (unary.sum(1) != form.kept).any():
            raise RemoteProtocolError(f"a sparse block does not have {form.kept} positions")
        fields = (binary.reshape(len(bits), form.kept, -1) << self._shifts).sum(2)
        high = unary.nonzero()[:, 1].view(-1, form.kept) - torch.arange(form.kept)
        positions = high << form.low_bits | fields >> form.value_bits
        if (positions.diff() <= 0).any():
            raise RemoteProtocolError("the positions of a sparse block are not increasing")
        share = (fields >> 1 & self._top_level) / self._top_level
        magnitudes = scales[:, :1].float() * (1 - share) + scales[:, 1:].float() * share
        values = magnitudes * (1 - 2 * (fields & 1))
        return torch.zeros(len(bits), BLOCK).scatter_(1, positions, values).view(-1)[:elements]

    @property
    def _shifts(self) -> Tensor:
        return torch.arange(self._form.low_bits + self._form.value_bits, dtype=torch.int32)

    def _quantize(self, magnitudes: Tensor) -> tuple[Tensor, Tensor]:
        """Return the scales (blocks, 2), and the level of each value (blocks, k)."""
        low, high = torch.aminmax(magnitudes, dim=1, keepdim=True)
        if self._top_level == 1:  # two magnitudes: the means of the smaller and the larger values
            nonzero = magnitudes > 0
            is_high = torch.where(low > 0, magnitudes > magnitudes.mean(1, keepdim=True), nonzero)
            means = [
                (magnitudes * part).sum(1) / part.sum(1).clamp(min=1)
                for part in (~is_high, is_high)
            ]
            return torch.stack(means, dim=1).bfloat16(), is_high.long()
        levels = ((magnitudes - low) / (high - low)).nan_to_num_(0.0) * self._top_level
        return torch.cat([low, high], dim=1).bfloat16(), levels.round_().long()
