"""Find the saddle point of a game that is spread over peers, mostly sending 4 bits per value.

    python masha.py                        starts a run and prints an invite
    python masha.py murmura1... --part 1   joins it; training starts with both parts

Adapted from MASHA2 (Beznosikov et al. 2021, arXiv:2110.03313), a compressed extragradient method.
Peers average exact gradients at an anchor, and then send only compressed differences from them,
with error feedback. Here the anchor moves at fixed intervals instead of at random, and means have
no error feedback. The method needs one fragment, and the same peers throughout.
"""

import argparse
import math
from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import murmura
from murmura.protocols.frames import TensorSpec
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire

PEERS = 2
SIZE = 128
ROUNDS = 280
RATE = 0.5
PERIOD = 8  # rounds per anchor
PULL = 0.4  # toward the anchor; 1 - tau in the paper


class Exact(murmura.BlockCodec):
    name = "exact"

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        return (TensorSpec("float32", (elements,)),)

    def encode(self, values: Tensor) -> tuple[Any, ...]:
        return (to_wire(values.clone()),)

    def decode(self, tensors: Sequence[Any], elements: int) -> Tensor:
        return from_wire(tensors[0]).clone()


class FourBits(murmura.BlockCodec):
    """Each value is -7 to 7 times the scale of its block."""

    name = "four-bits"
    block = 64

    def specs(self, elements: int) -> tuple[TensorSpec, ...]:
        blocks = -(-elements // self.block)
        return TensorSpec("uint8", (blocks, self.block // 2)), TensorSpec("float32", (blocks, 1))

    def encode(self, values: Tensor) -> tuple[Any, ...]:
        blocks = F.pad(values, (0, -len(values) % self.block)).view(-1, self.block)
        scales = blocks.abs().amax(1, keepdim=True) / 7
        high, low = ((blocks / scales).nan_to_num().round() + 7).byte().chunk(2, dim=1)
        return to_wire(high << 4 | low), to_wire(scales)

    def decode(self, tensors: Sequence[Any], elements: int) -> Tensor:
        packed, scales = map(from_wire, tensors)
        levels = torch.cat([packed >> 4, packed & 15], dim=1).float() - 7
        return (levels * scales).flatten()[:elements]


class Masha(murmura.OuterMethod):
    """The parameters are the point of the next gradient: the anchor, or an extrapolated one."""

    codec = Exact()

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.anchor = torch.zeros_like(self.parameters)
        self.anchor_mean = torch.zeros_like(self.parameters)
        self.age = torch.zeros_like(self.parameters)  # of the anchor; shared state must be vectors
        self.anchor_gradient = torch.zeros_like(self.parameters)
        self.residual = torch.zeros_like(self.parameters)
        self._pending: dict[str, Tensor] = {}

    def vectors(self) -> dict[str, Tensor]:
        shared = {"anchor": self.anchor, "anchor_mean": self.anchor_mean, "age": self.age}
        return super().vectors() | shared

    def private(self) -> dict[str, Tensor]:
        return {"anchor_gradient": self.anchor_gradient, "residual": self.residual}

    @property
    def at_anchor(self) -> bool:
        return not self.age[0]

    def codec_of(self, fragment: int) -> murmura.BlockCodec:
        return Exact() if self.at_anchor else FourBits()

    def propose(self, fragment: int, gradient: Tensor) -> Tensor:
        if self.at_anchor:
            self._pending = {"anchor_gradient": gradient.clone()}
            return gradient
        difference = gradient - self.anchor_gradient + self.residual
        proposal = FourBits().rounded(difference)
        self._pending = {"residual": difference - proposal}
        return proposal

    def settle(self, fragment: int, proposal: Tensor) -> None:
        for name, vector in self._pending.items():
            self.private()[name].copy_(vector)

    def step(self, fragment: int, mean: Tensor, **_: Any) -> None:
        before = self.parameters.clone()
        direction = mean
        if 0 < self.age[0] < PERIOD - 1:  # also extrapolate, for the next round
            direction = mean + PULL * (before - mean - self.anchor) + self.anchor_mean
        self.descend(fragment, direction, 1.0)
        if self.at_anchor:
            self.anchor.copy_(before)
            self.anchor_mean.copy_(mean)
        self.age.fill_((int(self.age[0]) + 1) % PERIOD)


def games(seed: int) -> Tensor:
    """Return each peer's matrix A. x minimizes the mean of [x, 1] A [y, 1], and y maximizes it."""
    noise = torch.randn(PEERS, SIZE + 1, SIZE + 1, generator=torch.Generator().manual_seed(seed))
    return torch.eye(SIZE + 1) + 0.5 * noise / math.sqrt(SIZE)


def field(game: Tensor, point: Tensor) -> Tensor:
    """Return the gradient of x and the negative gradient of y at a point (2, SIZE)."""
    x, y = F.pad(point.detach(), (0, 1), value=1.0)
    return torch.stack([game @ y, -x @ game])[:, :-1]


def relative_error(game: Tensor, point: Tensor) -> float:
    """Return the field's norm, which is 0 at the saddle point, relative to that at the origin."""
    return float(torch.linalg.norm(field(game, point)) / torch.linalg.norm(field(game, 0 * point)))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("invite", nargs="?")
    parser.add_argument("--part", type=int, choices=range(PEERS), default=0)
    parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
    options = parser.parse_args()
    terms = games(seed=0)
    point = nn.Parameter(torch.zeros(2, SIZE))
    optimizer = torch.optim.SGD([point], lr=RATE)
    murmura.register_method("masha", Masha)
    with murmura.attach(
        optimizer,
        options.invite,
        model=nn.ParameterList([point]),
        strategy=murmura.DiLoCo(method="masha", local_steps=1, peers_to_start=PEERS),
        steps=ROUNDS,
        listen=(options.listen,),
    ) as run:
        while not run.finished:
            point.grad = field(terms[options.part], point)
            optimizer.step()
    print(f"relative error: {relative_error(terms.mean(0), point):.6f}")


if __name__ == "__main__":
    main()
