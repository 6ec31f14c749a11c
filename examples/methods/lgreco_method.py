"""L-GreCo (Alimohammadi et al. 2022, arXiv:2210.17357) as a plug-in: DiLoCo with bits per tensor.

Before each round, it picks the bit widths with the smallest size whose total error is at most that
of 4 bits everywhere. Errors are estimated on the outer momentum, which all peers share bit for bit,
so they derive the same widths and send none. It shows how a codec can depend on state and position.
"""

import hashlib
import itertools
import math
import zlib

import numpy as np
import torch
import torch.nn.functional as F

import murmura
from murmura.protocols.frames import TensorSpec
from murmura.swarm.collective.methods.diloco import Outer
from murmura.swarm.runtime.tensors.wire import bytes_of, from_wire, to_wire

BLOCK = 128
WIDTHS = range(2, 9)
UNIFORM_WIDTH = 4
ERROR_UNITS = 10_000
PLANES = np.arange(max(WIDTHS), dtype=np.uint8)


def allocate(blocks, variances):
    """Return each tensor's width, by dynamic programming over the error in whole units.

    Args:
      blocks: each tensor's size.
      variances: each tensor's squared error with a single quantization interval per block.
    """
    unit = math.fsum(variances) / (2**UNIFORM_WIDTH - 1) ** 2 / ERROR_UNITS
    if not unit:
        return [UNIFORM_WIDTH] * len(blocks)
    errors = [{w: math.ceil(v / (2**w - 1) ** 2 / unit) for w in WIDTHS} for v in variances]
    budget = sum(error[UNIFORM_WIDTH] for error in errors)
    smallest, choices = np.zeros(budget + 1), []  # the least size within each error; exact integers
    for count, error in zip(blocks, errors, strict=True):
        sizes = np.full((len(WIDTHS), budget + 1), np.inf)
        for row, width in zip(sizes, WIDTHS, strict=True):
            if error[width] <= budget:
                row[error[width] :] = smallest[: budget + 1 - error[width]] + count * width
        smallest = sizes.min(0)
        choices.append(sizes.argmin(0))
    widths = []
    for choice, error in zip(reversed(choices), reversed(errors), strict=True):
        widths.append(WIDTHS[choice[budget]])
        budget -= error[widths[-1]]
    return widths[::-1]


def in_blocks(values):
    return F.pad(values, (0, -len(values) % BLOCK)).view(-1, BLOCK)


class MixedWidths(murmura.BlockCodec):
    """Unbiased stochastic rounding to evenly spaced levels, with a scale and a width for each block."""

    block = BLOCK

    def __init__(self, widths=()):
        self._widths = np.asarray(widths, dtype=np.uint8)

    @property
    def name(self):
        """Peers whose codecs have different names never form a group."""
        return f"widths-{hashlib.sha256(self._widths).hexdigest()[:16]}"

    def at(self, start):
        return MixedWidths(self._widths[start // BLOCK :])

    def of_means(self, members):
        """The defences would take the noise of a coarser mean for a false sum."""
        return MixedWidths(np.maximum(self._widths, UNIFORM_WIDTH))

    def specs(self, elements):
        widths = self._widths_of(elements)
        planes = TensorSpec("uint8", (int(widths.sum()), BLOCK // 8))
        return planes, TensorSpec("bfloat16", (len(widths),))

    def encode(self, values):
        widths = self._widths_of(len(values))
        blocks = in_blocks(values)
        scales = blocks.abs().amax(1).bfloat16()
        top = self._top_levels(widths)
        shares = (blocks / scales[:, None]).nan_to_num_(0.0).clamp_(-1, 1)
        generator = torch.Generator().manual_seed(zlib.crc32(bytes_of(blocks.view(-1))))
        levels = (shares + 1) / 2 * top + torch.rand(blocks.shape, generator=generator)
        bits = levels.minimum(top).byte().numpy()[:, None] >> PLANES[:, None] & 1
        packed = np.packbits(bits[widths[:, None] > PLANES], axis=1)
        return to_wire(torch.from_numpy(packed)), to_wire(scales)

    def decode(self, tensors, elements):
        packed, scales = map(from_wire, tensors)
        widths = self._widths_of(elements)
        bits = np.zeros((len(widths), len(PLANES), BLOCK), dtype=np.uint8)
        bits[widths[:, None] > PLANES] = np.unpackbits(packed.numpy(), axis=1)
        levels = torch.from_numpy((bits << PLANES[:, None]).sum(1, dtype=np.uint8)).float()
        top = self._top_levels(widths)
        return ((2 * levels - top) / top * scales[:, None]).view(-1)[:elements]

    def _widths_of(self, elements):
        count = -(-elements // BLOCK)
        known = self._widths[:count]
        return np.pad(known, (0, count - len(known)), constant_values=UNIFORM_WIDTH)

    def _top_levels(self, widths):
        return torch.from_numpy((1 << widths.astype(np.int64)) - 1).float()[:, None]


class LGreCo(Outer):
    codec = MixedWidths()

    def codec_of(self, fragment):
        """A block that spans several tensors goes with the first. Maxima and `fsum` are exact."""
        momentum = self.fragments.read(self.momentum, fragment)
        squares = in_blocks(momentum).abs().amax(1).double().square().tolist()
        ends = itertools.accumulate(self.fragments.tensor_sizes(fragment), initial=0)
        tensors = list(itertools.pairwise(-(-end // BLOCK) for end in ends))
        blocks = [end - start for start, end in tensors]
        variances = [math.fsum(squares[start:end]) for start, end in tensors]
        return MixedWidths(np.repeat(allocate(blocks, variances), blocks))


murmura.register_method("lgreco", LGreCo)
