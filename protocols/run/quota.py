"""How much of its own data a member trains on at each step."""

from __future__ import annotations

import math
from dataclasses import dataclass

from murmura.protocols.run.training import TrainingSpec


@dataclass(frozen=True, slots=True)
class Quota:
    """Spreads a member's samples evenly over the run, so that small datasets count to its end.

    It is a function of the step alone, so restarts and rewinds need no further state.
    """

    training: TrainingSpec
    sequences: int
    """In one pass over the member's data."""
    passes_max: float

    @property
    def samples(self) -> int:
        allowed = max(1, int(self.passes_max * self.sequences))
        return min(allowed, self.training.steps * self.training.batch)

    @property
    def weight(self) -> float:
        """The weight of a step in the average, relative to one with a full batch.

        Adam and Muon normalize their steps, so a step on n samples has about the root of n of
        signal. The same factor again makes each sample count equally, as on pooled data.
        """
        return math.sqrt(max(1.0, self.samples / self.training.steps) / self.training.batch)

    @property
    def step_share(self) -> float:
        """The share of the steps that have samples."""
        return min(1.0, self.samples / self.training.steps)

    def positions(self, step: int, steps: int = 1) -> range:
        """Return the samples of some steps in the member's shuffled order. There may be none."""
        start, end = (-(-at * self.samples // self.training.steps) for at in (step, step + steps))
        return range(start, end)
