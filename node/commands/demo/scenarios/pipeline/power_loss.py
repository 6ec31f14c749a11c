"""A scenario in which all nodes lose power mid-run, then resume from their disks and finish."""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import ClassVar, Final

from murmura.node.commands.demo import result
from murmura.node.commands.demo.result import Options
from murmura.node.commands.demo.runner import Fault, Outcome, Swarm, run_scenario
from murmura.node.commands.demo.scenarios.pipeline.accounts import merge_journals
from murmura.node.commands.demo.scenarios.pipeline.base import (
    Baseline,
    PipelineScenario,
    until_staffed,
)
from murmura.node.commands.demo.scenarios.pipeline.cluster import PipelineCluster
from murmura.node.commands.demo.scenarios.pipeline.comparison import Comparison
from murmura.node.commands.demo.scenarios.pipeline.figures import DECIMALS, inexact
from murmura.node.commands.demo.scenarios.pipeline.plan import REPLICAS, STAGES
from murmura.node.commands.demo.screen import Screen
from murmura.node.commands.demo.story import START_STILL_S, start_nodes
from murmura.node.commands.demo.watching import Watch

EVERY_STEPS_MAX: Final = 16
"""Steps between checkpoints; fewer in a short run."""
NODES: Final = STAGES * REPLICAS


@dataclass(frozen=True, slots=True, kw_only=True)
class Lost:
    """What the power loss cost, and how the run recovered."""

    at_step: int
    """The last step that any node had decided."""
    resumed_step: int | None
    """The step from which the run resumed; None if it did not resume."""
    steps_lost_allowed: int
    """The steps between two checkpoints, plus those taken while one is written."""
    resume_s: float
    """From starting the nodes again until all of them serve."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PowerLossFigures(result.DemoFigures):
    """The metrics of one power loss."""

    DECIMALS: ClassVar[Mapping[str, int]] = DECIMALS

    steps: int
    nodes: int
    lost_at_step: int
    resumed_step: int | None
    steps_lost: int | None
    steps_lost_allowed: int
    resume_seconds: float
    final_loss: float
    reference_loss: float
    relative_difference: float
    parameter_difference: float
    microbatches_expected: int
    microbatches_missing: int
    """In the final history, like the next field."""
    microbatches_repeated: int


class PowerLossDemo(PipelineScenario[PowerLossFigures]):
    def __init__(self, options: Options, folder: Path, screen: Screen) -> None:
        super().__init__(options, folder, screen)
        every = self._every = max(2, min(EVERY_STEPS_MAX, self.steps // 6))
        # Two steps before a checkpoint is due, where the most would be lost.
        self._outage = Fault(self.steps // 2 // every * every + every - 2, self._lose_power)
        self._commands: dict[str, tuple[str, ...]] = {}
        self._began_s = 0.0
        self._first_step = 0

    def swarms(self) -> Iterator[Swarm[PipelineCluster]]:
        flags = ("--checkpoint-every-steps", str(self._every))
        yield self.swarm(self._start, [self._outage], flags)

    def _start(self, watch: Watch[PipelineCluster]) -> None:
        """Start the nodes. The first has a fixed address, so that the others find it again."""
        self.screen.say(f"start: {NODES} nodes that host and train, and write checkpoints")
        listen = ("--listen", f"/ip4/127.0.0.1/tcp/{_free_port()}")
        invite = start_nodes(watch, self.run_file, NODES, *listen)
        until_staffed(watch)
        others = {f"n{number}": ("--join", invite) for number in range(2, NODES + 1)}
        self._commands = {"n1": ("--run", str(self.run_file), *listen), **others}
        self._began_s = time.monotonic()
        self._first_step = watch.look().step

    def _lose_power(self, watch: Watch[PipelineCluster]) -> Lost:
        step_s = (time.monotonic() - self._began_s) / max(1, self._outage.step - self._first_step)
        allowed = self._every + max(1, math.ceil(_write_seconds(watch) / step_s))
        watch.kill_all()
        at_step = max(record.step for journal in self.journals() for record in journal)
        self.screen.say(f"power lost: SIGKILL to all {NODES} nodes, with step {at_step} committed")
        again_s = time.monotonic()
        for name, command in self._commands.items():
            watch.start(name, *command, role="restarts")
        watch.until(_all_serve, what="all nodes to serve again", still_s=START_STILL_S)
        resume_s = time.monotonic() - again_s
        records, _ = merge_journals(self.journals())
        resumed = next((record.step for record in records if record.epoch == 1), None)
        self.screen.say(f"resumed: from step {resumed}, {resume_s:.1f} s after the start")
        return Lost(
            at_step=at_step, resumed_step=resumed, steps_lost_allowed=allowed, resume_s=resume_s
        )

    def is_done(self, cluster: PipelineCluster) -> bool:
        return len(cluster.hosting) == NODES and super().is_done(cluster)

    def figures(
        self, outcomes: Sequence[Outcome[PipelineCluster]], baseline: Baseline
    ) -> PowerLossFigures:
        lost = self._outage.finding
        return PowerLossFigures(
            nodes=NODES,
            lost_at_step=lost.at_step,
            resumed_step=lost.resumed_step,
            steps_lost=None if lost.resumed_step is None else lost.at_step - lost.resumed_step,
            steps_lost_allowed=lost.steps_lost_allowed,
            resume_seconds=lost.resume_s,
            relative_difference=baseline.comparison.relative_difference,
            parameter_difference=baseline.comparison.parameter_difference,
            **baseline.figures(),
        )

    def broken_bounds(self, figures: PowerLossFigures, baseline: Baseline) -> Iterator[str]:
        yield from baseline.accounts.problems
        yield from broken_bounds(figures, dtype=self.options.dtype)

    def summary(self, figures: PowerLossFigures, baseline: Baseline) -> str:
        return _summary(figures, baseline.comparison)


def broken_bounds(figures: PowerLossFigures, *, dtype: str) -> Iterator[str]:
    """Yield a message for each violated bound."""
    yield from inexact(figures, dtype)
    if figures.steps_lost is None:
        yield "the run did not resume from its checkpoints"
    elif not 0 <= figures.steps_lost <= figures.steps_lost_allowed:
        yield f"{figures.steps_lost} steps were lost; at most {figures.steps_lost_allowed} are allowed"


def _all_serve(cluster: PipelineCluster) -> bool:
    return len(cluster.hosting) == NODES and all(
        snapshot.state == "serving" for snapshot in cluster.hosting
    )


def _write_seconds(watch: Watch[PipelineCluster]) -> float:
    """Return how long writing a checkpoint took, at the slowest node."""
    statuses = [watch.ask(f"n{number}", "status") for number in range(1, NODES + 1)]
    return max(s["services"]["checkpoints"]["write_seconds"] or 0.0 for s in statuses)


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def _summary(figures: PowerLossFigures, comparison: Comparison) -> str:
    """Return a human-readable summary."""
    return "\n".join(
        (
            "",
            f"{'':<38}{'swarm':>14}{'one process':>14}",
            f"{'validation loss after':<38}{figures.final_loss:>14.6f}{figures.reference_loss:>14.6f}",
            f"{'relative difference of the losses':<38}{figures.relative_difference:>14.1e}",
            f"{'largest difference of a parameter tensor':<39}{figures.parameter_difference:>13.1e}",
            "",
            f"{figures.nodes} nodes lost power at step {figures.lost_at_step} of {figures.steps}, and resumed from step {figures.resumed_step}: {figures.steps_lost} steps were"
            " repeated.",
            f"Of {figures.microbatches_expected:,} microbatches of the final history {figures.microbatches_missing} are"
            f" missing and {figures.microbatches_repeated} were counted again.",
            f"{comparison.parameters:,} parameters, {figures.timing}.",
            "",
        )
    )


run = partial(run_scenario, PowerLossDemo)
