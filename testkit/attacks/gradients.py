"""What Byzantine peers submit as outer gradients. They collude, and see the honest ones first.

An outer gradient is the outer minus the local parameters, so the outer step subtracts the mean.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

import torch
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.run import ByteTransformerSpec
from murmura.swarm.collective.replica.inner import Base
from murmura.swarm.collective.replica.verified import LocalSteps
from murmura.swarm.training.learner.task import Batch, Batches, Task

LOUD: Final = 1000.0
"""Times the honest length, as in the paper's code (yandex-research/btard)."""
DELAY: Final = 40
"""Rounds that a delayed outer gradient is old; the paper has 1,000 steps in runs of some 5,000."""
INNER_PRODUCT: Final = 0.6
ENOUGH: Final = 0.765
"""Standard deviations from the honest mean that 7 of 16 can hide in."""

Attack: TypeAlias = Callable[[Sequence[Tensor], Sequence[Tensor]], list[Tensor]]
"""(what the dishonest peers have honestly computed, what the honest ones hand in) -> what the dishonest ones hand in."""


def sign_flip(own: Sequence[Tensor], honest: Sequence[Tensor]) -> list[Tensor]:
    """Go back, and far."""
    return [-LOUD * vector for vector in own]


class RandomDirection:
    """All go the same way, which means nothing, and far."""

    def __init__(self) -> None:
        self._direction: Tensor | None = None

    def __call__(self, own: Sequence[Tensor], honest: Sequence[Tensor]) -> list[Tensor]:
        if self._direction is None:
            drawn = torch.randn(own[0].shape, generator=torch.Generator().manual_seed(1))
            self._direction = drawn / drawn.norm()
        return [LOUD * vector.norm() * self._direction for vector in own]


class Delayed:
    """Hand in what was true some rounds ago."""

    def __init__(self, rounds: int = DELAY) -> None:
        self._old: deque[list[Tensor]] = deque(maxlen=rounds + 1)

    def __call__(self, own: Sequence[Tensor], honest: Sequence[Tensor]) -> list[Tensor]:
        self._old.append(list(own))
        return self._old[0][: len(own)]  # some of them may be banned since


def label_flip(own: Sequence[Tensor], honest: Sequence[Tensor]) -> list[Tensor]:
    """Hand in what was computed: from `flipped` labels."""
    return list(own)


def inner_product(
    own: Sequence[Tensor], honest: Sequence[Tensor], factor: float = INNER_PRODUCT
) -> list[Tensor]:
    """Turn the mean around while every vector looks harmless (Xie et al. 2020, arXiv:1903.03936)."""
    return [-factor * torch.stack(list(honest)).mean(0)] * len(own)


def little_is_enough(
    own: Sequence[Tensor], honest: Sequence[Tensor], z: float = ENOUGH
) -> list[Tensor]:
    """Stay within the spread of the honest ones, always on the same side (Baruch et al. 2019, arXiv:1902.06156)."""
    spread, mean = torch.std_mean(torch.stack(list(honest)), dim=0)
    return [mean - z * spread] * len(own)


ATTACKS: Final[dict[str, Callable[[], Attack]]] = {
    "sign_flip": lambda: sign_flip,
    "random_direction": RandomDirection,
    "label_flip": lambda: label_flip,
    "delayed": Delayed,
    "inner_product": lambda: inner_product,
    "little_is_enough": lambda: little_is_enough,
}


def classes_of(task: Task) -> int:
    """Return the number of labels of a classifier or a byte model."""
    return task.sample_shape.classes if task.sample_shape else ByteTransformerSpec().vocabulary


def flipped(batches: Batches, classes: int) -> Batches:
    """Return the same samples with the last class for the first, and so on."""

    def batch(index: int) -> Batch:
        true = batches(index)
        return Batch(true.x, classes - 1 - true.y)

    return batch


class FlippedSteps(LocalSteps):
    """Learns from labels that are not true."""

    def begin(self, base: Base, peer: PeerID) -> None:
        super().begin(base, peer)
        self._batches = flipped(self._batches, classes_of(self._task))
