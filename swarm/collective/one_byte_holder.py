"""The local steps of Just One Byte, and its rounds' bytes as an outer step; see `one_byte`."""

from __future__ import annotations

import copy
import math
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.collective.one_byte import coefficients, quantize, seed_of
from murmura.protocols.collective.plan import OuterRates, member_name
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.averaging.encoded import Vector
from murmura.swarm.collective.holder import History, Holder
from murmura.swarm.collective.method import OuterMethod
from murmura.swarm.collective.one_byte import OneByte
from murmura.swarm.hosting import spool
from murmura.swarm.hosting.schedule import exact_cos, learning_rate
from murmura.swarm.learner.learner import Learner, TrainedBatch
from murmura.swarm.learner.perturbation import Perturbation

EPSILON: Final = 1e-3
"""The perturbation of each parameter, as in the paper."""


class OneByteHolder(Holder):
    """Between steps, the local parameters equal the outer ones."""

    rounds_kept = 128
    """A round is a few bytes, and many may pass while a joining peer downloads the parameters."""

    def __init__(
        self, learner: Learner, run: RunSpec, me: PeerID, folder: Path | None = None
    ) -> None:
        super().__init__(learner, run.settings(CollectiveSpec), folder=folder)
        self._run, self._name = run, member_name(me)
        self._slopes: list[float] = []
        """The slopes at the current outer state. After a missed round, the directions repeat."""

    @property
    def _own_is_best(self) -> bool:
        return False

    def mean_size(self, fragment: int, members: int) -> int:
        return members * self.spec.local_steps

    def train(self, step: int) -> TrainedBatch:
        learner = self.learner
        batch, samples = learner.batch_of(step)
        learner.trained = step + 1
        if batch is None:
            return TrainedBatch(0.0, finite=True, samples=0)
        seed = seed_of(self.histories[0].lines[0], self._name)
        direction = len(self._slopes) % self.spec.local_steps
        plus, minus = (
            learner.perturbed_loss(
                self.outer.parameters, Perturbation.along(seed, direction, length), batch
            )
            for length in (EPSILON, -EPSILON)
        )
        if not math.isfinite(plus - minus):
            return TrainedBatch(plus + minus, finite=False)
        self._slopes.append((plus - minus) / (2 * EPSILON))
        return TrainedBatch((plus + minus) / 2, finite=True, samples=samples)

    def propose(self, fragment: int, *, alone: bool = False) -> Tensor:
        """Return (local_steps,) byte values, with 0 for the directions that were not tested."""
        count = self.spec.local_steps
        slopes = [statistics.fmean(self._slopes[first::count] or [0.0]) for first in range(count)]
        return torch.tensor(quantize(slopes), dtype=torch.float32)

    def step_outer(
        self,
        outer: OuterMethod,
        fragment: int,
        mean: Vector,
        before: History,
        after: History,
        *,
        last: bool,
        rates: OuterRates | None,
    ) -> None:
        """`mean` is the concatenation of the members' proposals."""
        payloads = mean[:].view(len(after.members), -1).int().tolist()
        seeds = [seed_of(before.lines[0], member) for member in after.members]
        steps = self._run.training.steps
        middle = max(0.0, min(after.version, steps) - self.spec.local_steps / 2)
        rate = learning_rate(self._run.optimizer, step=middle, steps=steps, cos=exact_cos)
        assert isinstance(outer, OneByte)
        outer.step(fragment, Perturbation(zip(seeds, coefficients(payloads, rate), strict=True)))

    def outer_copy(self) -> OuterMethod:
        copied = copy.copy(self.outer)
        copied.parameters = spool.clone(self.outer.parameters, self._folder)
        return copied

    def apply(
        self,
        fragment: int,
        mean: Vector,
        history: History,
        *,
        overlapped: bool,
        last: bool,
        rates: OuterRates | None = None,
    ) -> None:
        super().apply(fragment, mean, history, overlapped=False, last=last, rates=rates)
        self._slopes.clear()

    def adopt(
        self,
        fragment: int,
        state: Mapping[str, Tensor],
        history: History,
        *,
        counted: Tensor | None = None,
    ) -> None:
        """The slopes that were measured at the old state are discarded."""
        super().adopt(fragment, state, history)
        self.take_outer(fragment)

    def take_outer(self, fragment: int) -> None:
        super().take_outer(fragment)
        self._slopes.clear()

    def roll_back(self) -> None:
        super().roll_back()
        self._slopes.clear()
