"""Just One Byte (Zelikman et al. 2023, arXiv:2306.10015): zeroth-order training, one byte per step.

A local step measures the slope of the loss along a random direction, with two forward passes at the
outer parameters (`replica.slopes`). A round all-gathers these slopes. Every peer then regenerates
all members' directions from their seeds, and descends along them.

Unlike in the paper, directions are signs instead of Gaussian, which makes them identical on all
machines, and each member's slopes are normalized, which bounds its influence.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Self

import torch
from torch import Tensor

from murmura.protocols.collective.one_byte import LEVEL_MAX
from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.runtime.averaging.codecs import BlockCodec
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.flat import spans
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire
from murmura.swarm.training.learner.perturbation import Perturbation


class Slopes(BlockCodec):
    """Integers from -127 to 127, one byte each."""

    name = "slopes"

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        return (TensorSpec("int8", (elements,)),)

    def encode(self, values: Tensor) -> tuple[WireTensor, ...]:
        return (to_wire(values.clamp(-LEVEL_MAX, LEVEL_MAX).round().to(torch.int8)),)

    def decode(self, tensors: Sequence[WireTensor], elements: int) -> Tensor:
        levels = from_wire(tensors[0])
        if (levels < -LEVEL_MAX).any():
            raise RemoteProtocolError("a slope is out of range")
        return levels.float()


class OneByte(OuterMethod):
    codec: Slopes = Slopes()

    def step(
        self,
        fragment: int,
        mean: Tensor | Perturbation,
        *,
        last: bool = False,
        rates: OuterRates | None = None,
    ) -> None:
        """The learning rate bounds the step, so it needs no second pass to check that it is finite."""
        for span in spans(len(self.parameters)):
            spool.release(self.parameters[span].sub_(mean[span]))

    def shared_copy(self) -> Self:
        """The copy is spooled, because a peer may have no memory beyond that of a forward pass."""
        copied = copy.copy(self)
        copied.parameters = spool.clone(self.parameters, self.spool_folder)
        return copied
