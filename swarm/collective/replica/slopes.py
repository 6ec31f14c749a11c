"""The local steps of Just One Byte, and its rounds' bytes as an outer step; see `methods.one_byte`."""

from __future__ import annotations

import math
import statistics
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.collective.one_byte import coefficients, quantize, seed_of
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.inner import Base, InnerLoop
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.hosting.schedule import exact_cos, learning_rate
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import NO_CORRECTION, Correction, TrainedBatch
from murmura.swarm.training.learner.perturbation import Perturbation

EPSILON: Final = 1e-3
"""The perturbation of each parameter, as in the paper."""


class SlopeLoop(InnerLoop):
    """Between steps, the local parameters equal the outer ones."""

    keeps_progress = False

    def __init__(self, learner: Learner, run: RunSpec, me: PeerID) -> None:
        self._learner = learner
        self._run = run
        self._name = member_name(me)
        self._directions = run.settings(CollectiveSpec).local_steps
        self._slopes: list[float] = []
        """The slopes at the current outer state. After a missed round, the directions repeat."""

    def train(self, step: int, base: Base, correction: Correction = NO_CORRECTION) -> TrainedBatch:
        learner = self._learner
        batch, samples = learner.batch_of(step)
        learner.trained = step + 1
        if batch is None:
            return TrainedBatch(0.0, finite=True, samples=0)
        seed = seed_of(base.lineage_hash, self._name)
        direction = len(self._slopes) % self._directions
        plus, minus = (
            learner.perturbed_loss(base.parameters, Perturbation.along(seed, direction, by), batch)
            for by in (EPSILON, -EPSILON)
        )
        if not math.isfinite(plus - minus):
            return TrainedBatch(plus + minus, finite=False)
        self._slopes.append((plus - minus) / (2 * EPSILON))
        return TrainedBatch((plus + minus) / 2, finite=True, samples=samples)

    def restart(self, base: Base) -> None:
        self._slopes.clear()

    def measurements(self) -> Tensor:
        """Return (local_steps,) byte values, with 0 for the directions that were not tested."""
        count = self._directions
        slopes = [statistics.fmean(self._slopes[first::count] or [0.0]) for first in range(count)]
        return torch.tensor(quantize(slopes), dtype=torch.float32)

    def update_of(self, mean: Vector, before: History, after: History) -> Perturbation:
        """`mean` is the concatenation of the members' measurements."""
        payloads = mean[:].view(len(after.members), -1).int().tolist()
        seeds = [seed_of(before.hashes[0], member) for member in after.members]
        steps = self._run.training.steps
        middle = max(0.0, min(after.version, steps) - self._directions / 2)
        rate = learning_rate(self._run.optimizer, step=middle, steps=steps, cos=exact_cos)
        return Perturbation(zip(seeds, coefficients(payloads, rate), strict=True))
