"""Distributed Lion with majority vote (Liu et al. 2024, arXiv:2404.00438), on outer gradients.

One bit per parameter travels in each direction. In place of Lion's fixed learning rate, each block
has a magnitude, so the step follows the inner optimizer's schedule.

A sign cannot be zero, so every weight of a block moves. For a weight with next to no gradient, the
momentum therefore holds the negative of that movement (error feedback), and the next vote undoes it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.frames import TensorSpec
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.collective.methods.layout import Fragments
from murmura.swarm.runtime.averaging.codecs import BlockCodec
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting.flat import zeros_like
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire


class Signs(BlockCodec):
    """The sign of each value, and the mean magnitude of each block."""

    name = "signs"
    block = 256

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        blocks = -(-elements // self.block)
        return TensorSpec("uint8", (-(-elements // 8),)), TensorSpec("bfloat16", (blocks,))

    def encode(self, values: Tensor) -> tuple[WireTensor, ...]:
        scales = F.avg_pool1d(values.abs()[None], self.block, ceil_mode=True)[0]
        return to_wire(torch.from_numpy(np.packbits((values < 0).numpy()))), to_wire(
            scales.bfloat16()
        )

    def decode(self, tensors: Sequence[WireTensor], elements: int) -> Tensor:
        packed, scales = map(from_wire, tensors)
        negative = torch.from_numpy(np.unpackbits(packed.numpy(), count=elements))
        return scales.float().repeat_interleave(self.block)[:elements] * (1.0 - 2.0 * negative)


class DistributedLion(OuterMethod):
    codec: Signs = Signs()
    betas = 0.5, 0.7
    """Lion's 0.9 and 0.99 are per step, and a round has many."""
    gain = 1.0
    idle_share = 1 / 16
    """A gradient below this share of its block's magnitude, such as weight decay, is next to none."""

    def __init__(self, spec: CollectiveSpec, fragments: Fragments, parameters: Tensor) -> None:
        super().__init__(spec, fragments, parameters)
        self.momentum = zeros_like(self.parameters)
        self._gradients: dict[int, Tensor] = {}
        self._means: dict[int, Tensor] = {}

    def private(self) -> dict[str, Tensor]:
        return {"momentum": self.momentum}

    def propose(self, fragment: int, gradient: Tensor) -> Tensor:
        self._gradients[fragment] = gradient
        self._means.pop(fragment, None)
        proposal = torch.empty_like(gradient)
        for span in self.fragments.spans(fragment):
            proposal[span] = self.codec.rounded(self._mixed(fragment, span, self.betas[0]))
        return proposal

    def combine(self, proposals: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """Take the majority's sign and the median magnitude. The sum breaks ties, then the first."""
        rows = torch.stack(list(proposals))
        votes = torch.tensor(weights) @ rows.sign()
        total = rows.sum(0)
        signs = torch.where(votes.abs() > 1e-6, votes, torch.where(total != 0, total, rows[0]))
        return rows.abs().median(0).values.copysign(signs)

    def settle(self, fragment: int, proposal: Tensor) -> None:
        means = self._means.pop(fragment, proposal)  # unknown if we missed the end of the round
        for span in self.fragments.spans(fragment):
            gradient = self._gradients[fragment][span]
            mean = means[span]
            wanted = self.fragments.read(self.momentum, fragment, span) + gradient
            # Without a limit, a peer would later undo all that the others have learned.
            limit = torch.maximum(wanted.abs(), mean.abs())
            momentum = torch.where(
                gradient.abs() < self.idle_share * proposal[span].abs(),
                wanted.sub_(mean).clamp_(-limit, limit),
                self._mixed(fragment, span, self.betas[1]),
            )
            self.fragments.scatter(momentum, fragment, self.momentum, span)
        del self._gradients[fragment]

    def step(
        self, fragment: int, mean: Tensor, *, last: bool = False, rates: OuterRates | None = None
    ) -> None:
        self.descend(fragment, mean, 1.0 if last else self.gain * self.plain_rate(rates))
        if fragment in self._gradients:
            self._means[fragment] = mean

    def _mixed(self, fragment: int, span: slice, beta: float) -> Tensor:
        advance()
        momentum = self.fragments.read(self.momentum, fragment, span)
        return self._gradients[fragment][span].lerp(momentum, beta)
