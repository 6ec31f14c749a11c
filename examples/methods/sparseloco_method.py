"""SparseLoCo (Sarfi et al. 2025, arXiv:2508.15706) as a plug-in: top-k in 2 bits, with error feedback.

What a peer does not send stays in its residual, which also takes the place of outer momentum. As in
the authors' implementation (Templar), a value is averaged over the peers that sent it. It shows how
a method keeps private state, and how means can have another encoding than proposals.

One step is not in the paper: a peer also removes part of what the others sent from its residual.
Their outer gradients resemble its own, so it would later repeat the same change and overshoot.
"""

import numpy as np
import torch
import torch.nn.functional as F

import murmura
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.swarm.runtime.averaging.codecs import CODECS
from murmura.swarm.runtime.hosting.flat import zeros_like
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire

BLOCK = 4096
# The paper keeps 64 values and decays by 0.95, over thousands of rounds. These suit a hundred.
KEPT = 80
DECAY = 0.88
OTHERS_SHARE = 0.5
MEAN_BITS = 6


class TopK(murmura.BlockCodec):
    """The largest values of each block, each as a sign and a level between two scales.

    Positions are Elias-Fano coded: their low bits as they are, and their high bits in unary. This
    takes about 2 + log2(BLOCK / kept) bits each, and the size does not depend on the values.
    """

    block = BLOCK

    def __init__(self, kept=KEPT, value_bits=2):
        self.name = f"top{kept}x{value_bits}"
        self._kept = kept
        self._value_bits = value_bits
        self._top_level = (1 << (value_bits - 1)) - 1
        self._low_bits = (BLOCK // kept).bit_length() - 1
        self._unary_bits = kept + (BLOCK >> self._low_bits) - 1
        self._code_bits = self._unary_bits + kept * (self._low_bits + value_bits)
        self._shifts = torch.arange(self._low_bits + value_bits, dtype=torch.int32)

    def of_means(self, members):
        """Make room for every member's positions, unless a byte per value is smaller."""
        sparse = TopK(min(BLOCK, members * self._kept), MEAN_BITS)
        return sparse if sparse._code_bits < 8 * BLOCK else CODECS["int8"]

    def specs(self, elements):
        blocks = -(-elements // BLOCK)
        codes = TensorSpec("uint8", (blocks, -(-self._code_bits // 8)))
        return codes, TensorSpec("bfloat16", (blocks, 2))

    def encode(self, values):
        blocks = F.pad(values, (0, -len(values) % BLOCK)).view(-1, BLOCK)
        positions = blocks.abs().topk(self._kept, sorted=False).indices.sort().values
        chosen = blocks.gather(1, positions)
        scales, levels = self._quantize(chosen.abs())
        fields = (positions << self._value_bits | levels << 1 | (chosen < 0)).int()
        unary = torch.zeros(len(blocks), self._unary_bits, dtype=torch.uint8)
        unary.scatter_(1, (positions >> self._low_bits) + torch.arange(self._kept), 1)
        binary = (fields[:, :, None] >> self._shifts & 1).flatten(1).to(torch.uint8)
        packed = np.packbits(torch.cat([unary, binary], dim=1).numpy(), axis=1)
        return to_wire(torch.from_numpy(packed)), to_wire(scales)

    def decode(self, tensors, elements):
        packed, scales = map(from_wire, tensors)
        bits = torch.from_numpy(np.unpackbits(packed.numpy(), axis=1, count=self._code_bits))
        unary = bits[:, : self._unary_bits]
        binary = bits[:, self._unary_bits :]
        if (unary.sum(1) != self._kept).any():
            raise RemoteProtocolError(f"a sparse block does not have {self._kept} positions")
        fields = (binary.reshape(len(bits), self._kept, -1) << self._shifts).sum(2)
        high = unary.nonzero()[:, 1].view(-1, self._kept) - torch.arange(self._kept)
        positions = high << self._low_bits | fields >> self._value_bits
        if (positions.diff() <= 0).any():
            raise RemoteProtocolError("the positions of a sparse block are not increasing")
        share = (fields >> 1 & self._top_level) / self._top_level
        magnitudes = scales[:, :1].float() * (1 - share) + scales[:, 1:].float() * share
        values = magnitudes * (1 - 2 * (fields & 1))
        return torch.zeros(len(bits), BLOCK).scatter_(1, positions, values).view(-1)[:elements]

    def _quantize(self, magnitudes):
        """Return the scales (blocks, 2), and the level of each value (blocks, kept)."""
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


class SparseLoCo(murmura.OuterMethod):
    codec = TopK()

    def __init__(self, spec, fragments, parameters):
        super().__init__(spec, fragments, parameters)
        self.residual = zeros_like(self.parameters)
        self._gradients = {}
        self._means = {}

    def private(self):
        return {"residual": self.residual}

    def propose(self, fragment, gradient):
        self._gradients[fragment] = gradient
        self._means.pop(fragment, None)
        proposal = torch.empty_like(gradient)
        for span in self.fragments.spans(fragment):
            proposal[span] = self.codec.rounded(self._with_residual(fragment, span))
        return proposal

    def combine(self, proposals, weights):
        """Average over the senders. One with less than an equal weight still counts less.

        M peers send up to M times as many values as one. Dividing by the root of M keeps the result
        as long as one proposal, which the defences and `plain_rate` expect.
        """
        rows = torch.stack(proposals)
        shares = torch.tensor(weights)
        senders = (shares @ (rows != 0).float()).clamp_(min=1 / len(rows))
        return (shares @ rows).div_(senders).mul_(shares.norm())

    def settle(self, fragment, proposal):
        mean = self._means.pop(fragment, None)  # None if we missed the end of the round
        for span in self.fragments.spans(fragment):
            unsent = self._with_residual(fragment, span).sub_(proposal[span])
            if mean is not None:
                unsent.sub_(mean[span] * (proposal[span] == 0), alpha=OTHERS_SHARE)
            self.fragments.scatter(unsent, fragment, self.residual, span)
        del self._gradients[fragment]

    def step(self, fragment, mean, *, last=False, rates=None):
        self.descend(fragment, mean, 1.0 if last else self.plain_rate(rates))
        if fragment in self._gradients:
            self._means[fragment] = mean

    def _with_residual(self, fragment, span):
        advance()  # tells the liveness check that a large model is making progress
        residual = self.fragments.read(self.residual, fragment, span)
        return self._gradients[fragment][span].add(residual, alpha=DECAY)


murmura.register_method("sparseloco", SparseLoCo)
