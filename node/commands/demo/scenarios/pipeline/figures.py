"""The pipeline demo's metrics, their bounds, and a message for each violation. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import ClassVar, Final, Protocol

from murmura.node.commands.demo import result
from murmura.node.commands.demo.result import Slow

STEPS_MIN: Final = 100
TOKENS_MIN: Final = 400_000
LOSS_DROP_MIN: Final = 1.0
RELATIVE_DIFFERENCE_MAX: Final = 1e-4
PARAMETER_DIFFERENCE_MAX: Final = {"float32": 1e-4, "float64": 1e-9}
"""Reordering float32 sums gives a difference of 1e-6 after 120 steps; one extra microbatch, 1e-2."""
RECOVERY_S_MAX: Final = 5.0
SECONDS_MAX: Final = 240.0
DECIMALS: Final = {
    **dict.fromkeys(("initial_loss", "final_loss", "reference_loss"), 6),
    **dict.fromkeys(("tokens_per_second", "reference_tokens_per_second"), 0),
    "recovery_seconds_max": 2,
    "resume_seconds": 1,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineFigures(result.DemoFigures):
    """The demo's metrics."""

    DECIMALS: ClassVar[Mapping[str, int]] = DECIMALS

    steps: int
    tokens: int
    initial_loss: float
    """Validation loss in nats per byte, like the next two."""
    final_loss: float
    reference_loss: float
    relative_difference: float
    parameter_difference: float
    nodes_started: int
    nodes_killed: int
    """Nodes killed while holding work of the current step, which was lost."""
    trainers_killed: int
    """Trainers killed with microbatches in flight."""
    nodes_joined_late: int
    """Nodes that fetched a stage's state and have microbatches in a committed step."""
    microbatches_expected: int
    """Over all stages and steps."""
    microbatches_missing: int
    microbatches_repeated: int
    recovery_seconds_max: float
    """From a kill until the step in progress is committed at all stages."""
    tokens_per_second: float
    """From the first step to the last, faults included."""
    reference_tokens_per_second: float
    """One process on all cores, training alone."""


def broken_bounds(figures: PipelineFigures, *, dtype: str, shortened: bool) -> Iterator[str]:
    """Yield a message for each violated bound.

    Args:
      shortened: the user chose the step count, so learning progress and the late join are not
        checked.
    """
    yield from inexact(figures, dtype)
    yield from _faults(figures, shortened)
    if not shortened:
        yield from _amount(figures)


class Exact(Protocol):
    """The metrics that show that a swarm's model equals a single process's on the same batches."""

    @property
    def final_loss(self) -> float: ...
    @property
    def reference_loss(self) -> float: ...
    @property
    def relative_difference(self) -> float: ...
    @property
    def parameter_difference(self) -> float: ...
    @property
    def microbatches_expected(self) -> int: ...
    @property
    def microbatches_missing(self) -> int: ...
    @property
    def microbatches_repeated(self) -> int: ...


def inexact(figures: Exact, dtype: str) -> Iterator[str]:
    """Yield a message for each sign that the models differ."""
    most = PARAMETER_DIFFERENCE_MAX[dtype]
    if not figures.parameter_difference <= most:  # true of NaN as well
        yield (
            f"the swarm's parameters differ from the reference's by {figures.parameter_difference:.3g}; "
            f"at most {most:g} is rounding"
        )
    if not figures.relative_difference <= RELATIVE_DIFFERENCE_MAX:
        yield (
            f"the validation losses {figures.final_loss:.6f} and {figures.reference_loss:.6f} differ by {figures.relative_difference:.3g} of the reference's; at most {RELATIVE_DIFFERENCE_MAX:g} is"
            " allowed"
        )
    if figures.microbatches_missing:
        yield f"{figures.microbatches_missing} of {figures.microbatches_expected} microbatches were not counted"
    if figures.microbatches_repeated:
        yield f"{figures.microbatches_repeated} microbatches were counted again, or do not belong where they were"


def _faults(figures: PipelineFigures, shortened: bool) -> Iterator[str]:
    if not figures.nodes_killed:
        yield "no node was killed that held unfinished work: the step was over before the signal arrived"
    if not figures.trainers_killed:
        yield "no trainer was killed with microbatches in flight"
    if not figures.nodes_joined_late and not shortened:
        yield "no node joined late, fetched the state of a stage and served it"
    if not figures.recovery_seconds_max <= RECOVERY_S_MAX:
        yield Slow(
            f"recovering took {figures.recovery_seconds_max:.1f} s after a kill; "
            f"at most {RECOVERY_S_MAX:g} s are allowed"
        )


def _amount(figures: PipelineFigures) -> Iterator[str]:
    if figures.steps < STEPS_MIN:
        yield f"{figures.steps} steps were committed, at least {STEPS_MIN} should be"
    if figures.tokens < TOKENS_MIN:
        yield f"{figures.tokens:,} tokens were trained on, at least {TOKENS_MIN:,} should be"
    if not figures.initial_loss - figures.final_loss >= LOSS_DROP_MIN:
        yield (
            f"the validation loss went from {figures.initial_loss:.3f} to {figures.final_loss:.3f}; it should fall by {LOSS_DROP_MIN:g} nat or more"
        )
    yield from figures.slow(SECONDS_MAX)
