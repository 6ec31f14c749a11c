"""The budget for watching a run: its validation, its text samples and its final score.

The shares are those of the training time. Together they make a tenth of the whole job. Only the rows
that the final score must ask (`protocols.learning.evidence.ROWS_MIN`) may exceed it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from murmura.protocols.run import RunSpec

VALIDATION_SHARE: Final = 0.06
SAMPLE_SHARE: Final = 0.01
SCORE_SHARE: Final = 0.04
OWN_ROWS_SHARE: Final = 0.03
"""The part of the score's share for the run's own rows. General knowledge gets what they leave."""
SCORE_PART_S_MAX: Final = 120.0
"""For each of those two parts."""

_LONG_ANSWERS_SHARE: Final = 0.25
_LONG_ANSWERS_S_MIN: Final = 60.0
_FREE_FLOPS: Final = 5e10
"""About a second of one core, which is little beside the start of any run."""


@dataclass(frozen=True, slots=True)
class Evaluations:
    """The values of `training.evaluate_every` and `training.evaluation_samples`."""

    every: int
    samples: int


def score_share(run: RunSpec) -> float:
    """A run without a validation loss is judged by its score, which gets that share as well."""
    return SCORE_SHARE if run.validates else SCORE_SHARE + VALIDATION_SHARE


def long_answer_seconds(training_s: float) -> float:
    """Return how long the score may generate a skill's long answers, instead of only reading them."""
    return max(_LONG_ANSWERS_S_MIN, _LONG_ANSWERS_SHARE * training_s)


def repeated_evaluations(members: int, *, staged: bool) -> int:
    """Return the evaluations that members who divide a run's work add to those of one machine.

    None takes another's word for the final loss, or outside a pipeline for the initial one.
    """
    return (members - 1) * (1 if staged else 2)


def affordable_samples(training_flops: float, sample_flops: float) -> float:
    """Return how many samples a whole run may validate, given one sample's forward pass."""
    return (VALIDATION_SHARE * training_flops + _FREE_FLOPS) / sample_flops


def evaluations_within(
    affordable: float, *, steps: int, finest: Evaluations, repeats: int = 0, multiple: int = 1
) -> Evaluations:
    """Divide a budget of samples evenly between the points of the curve and their precision.

    Args:
      finest: the shortest interval and the most samples that are of use.
      repeats: see `repeated_evaluations`.
      multiple: samples are computed in batches of this size.
    """
    # A curve with n intervals has n + 1 points.
    extra = 1 + repeats
    points = max(math.sqrt(affordable), affordable / finest.samples)
    points = min(max(points, extra + 2), affordable / multiple)
    every = max(finest.every, math.ceil(steps / max(1, int(points) - extra)))
    samples = int(affordable / (math.ceil(steps / every) + extra))
    return Evaluations(every, min(finest.samples, max(multiple, samples - samples % multiple)))
