"""The moe demo's metrics, their bounds, and a message for each violation. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final

from murmura.node.commands.demo import result

ONE_PROCESS_RATIO_MAX: Final = 1.06
KILL_RATIO_MAX: Final = 1.015
SECONDS_MAX: Final = 420.0


@dataclass(frozen=True, slots=True, kw_only=True)
class MoeFigures(result.DemoFigures):
    """The demo's metrics. Losses are validation losses of whole exported models, in nats per byte."""

    DERIVED: ClassVar[tuple[str, ...]] = ("loss_ratio_to_one_process", "loss_ratio_of_kill")

    nodes: int
    experts: int
    batches_per_node: int
    loss: float
    """For the swarm in which a host was killed and a node joined."""
    loss_undisturbed: float
    """For the same run without faults."""
    loss_one_process: float
    """For one process at its best learning rate, on as much data as all of the swarm's trainers."""
    experts_adopted: int
    experts_lost: int
    steps_failed: int
    """Steps that found too few experts; each was tried again."""
    nodes_killed: int
    nodes_joined: int
    """Joining nodes that hosted experts and trained."""
    one_process_by_rate: Sequence[Sequence[float]] = ()
    """Each multiple of the learning rate that the baseline tried, with its loss."""

    @property
    def loss_ratio_to_one_process(self) -> float:
        return self.loss / self.loss_one_process

    @property
    def loss_ratio_of_kill(self) -> float:
        return self.loss / self.loss_undisturbed


def broken_bounds(figures: MoeFigures, *, shortened: bool) -> Iterator[str]:
    """Yield a message for each violated bound.

    Args:
      shortened: the user chose the batch count, so learning progress is not checked.
    """
    if figures.experts_lost:
        yield f"{figures.experts_lost} experts were lost, none may be"
    if figures.experts_adopted < 1:
        yield "no expert of the killed node was adopted"
    if figures.steps_failed:
        yield f"{figures.steps_failed} steps found too few experts, none should"
    if figures.nodes_killed != 1 or figures.nodes_joined != 1:
        yield "one node should have been killed, and one should have joined, hosted experts and trained"
    if shortened:
        return
    ratio = figures.loss_ratio_to_one_process
    if not ratio <= ONE_PROCESS_RATIO_MAX:
        yield f"the loss is {ratio:.3f} times that of one process; at most {ONE_PROCESS_RATIO_MAX:g} times is allowed"
    ratio = figures.loss_ratio_of_kill
    if not ratio <= KILL_RATIO_MAX:
        yield f"the loss is {ratio:.3f} times that of the run undisturbed; at most {KILL_RATIO_MAX:g} times is allowed"
    yield from figures.slow(SECONDS_MAX)
