"""The collective demo's metrics, their bounds, and a message for each violation. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, Final

from murmura.node.commands.demo import result

LOSS_RATIO_MAX: Final = 1.10
"""Loose, as there are only forty rounds, one of four peers is absent for a third of the run, and the
joining peer starts with its own optimizer. benchmarks.collective bounds the gap for long runs.
"""
BYTES_RATIO_MIN: Final = 100.0
SECONDS_MAX: Final = 240.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveFigures(result.DemoFigures):
    """The demo's metrics. Losses are validation losses in nats per byte."""

    DERIVED: ClassVar[tuple[str, ...]] = ("loss_ratio", "bytes_ratio")

    peers: int
    """Peers that survived to the end."""
    peers_killed: int
    peers_joined_late: int
    """Peers that started from a member's outer parameters and trained to the end."""
    steps: int
    loss_before: float
    loss: float
    """The loss of the outer parameters that a node exported."""
    loss_one_process: float
    """One process that averages every gradient: as many samples per step as four peers together."""
    outer_parameters_differ: float
    """Largest difference between the nodes' outer parameters."""
    rounds: int
    rounds_missed: int
    """Rounds missed by the surviving peers."""
    bytes_per_step: float
    """Bytes sent and received per peer, for averaging and for tracking the other peers."""
    bytes_per_step_data_parallel: float
    """Payload bytes per peer if every gradient were averaged in float32."""

    @property
    def loss_ratio(self) -> float:
        return self.loss / self.loss_one_process

    @property
    def bytes_ratio(self) -> float:
        return self.bytes_per_step_data_parallel / max(1.0, self.bytes_per_step)


def broken_bounds(figures: CollectiveFigures, *, shortened: bool) -> Iterator[str]:
    """Yield a message for each violated bound.

    Args:
      shortened: the user chose the step count, so learning progress is not checked.
    """
    if figures.peers_killed != 1:
        yield f"{figures.peers_killed} peers were killed, one should be"
    if figures.peers_joined_late != 1 and not shortened:  # it may have come when all was done
        yield "no peer joined late, started from a member's outer parameters and trained to the end"
    if figures.outer_parameters_differ > 1e-6:
        yield f"the nodes' outer parameters differ by {figures.outer_parameters_differ:g}"
    if shortened:
        return
    if not figures.loss_ratio <= LOSS_RATIO_MAX:
        yield (
            f"the validation loss is {figures.loss_ratio:.3f} times that of one process that averages every"
            f" gradient; at most {LOSS_RATIO_MAX:g} is allowed"
        )
    if not figures.bytes_ratio >= BYTES_RATIO_MIN:
        yield (
            f"averaging every gradient would take {figures.bytes_ratio:.0f} times the bytes; "
            f"at least {BYTES_RATIO_MIN:g} times was expected"
        )
    yield from figures.slow(SECONDS_MAX)
