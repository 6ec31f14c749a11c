"""The scenario: kill the leader and a trainer while they hold work, and add a node."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from murmura.node.commands.demo.result import Options
from murmura.node.commands.demo.runner import Fault, Outcome, Swarm, run_scenario
from murmura.node.commands.demo.scenarios.pipeline.accounts import counted_by
from murmura.node.commands.demo.scenarios.pipeline.base import (
    Baseline,
    PipelineScenario,
    until_staffed,
)
from murmura.node.commands.demo.scenarios.pipeline.cluster import PipelineCluster, PipelineSnapshot
from murmura.node.commands.demo.scenarios.pipeline.faults import (
    join,
    kill_leader_with_work,
    kill_trainer,
)
from murmura.node.commands.demo.scenarios.pipeline.figures import PipelineFigures, broken_bounds
from murmura.node.commands.demo.scenarios.pipeline.plan import MICROBATCHES, REPLICAS, STAGES
from murmura.node.commands.demo.scenarios.pipeline.report import summary
from murmura.node.commands.demo.screen import Screen
from murmura.node.commands.demo.story import start_nodes
from murmura.node.commands.demo.watching import Watch
from murmura.protocols.ids import PeerID

PLANTED: Final = (
    sys.executable,
    "-P",
    "-m",
    "murmura.node.commands.demo.scenarios.pipeline.planted",
)
_TRAINER: Final = "t1"
_HOSTS: Final = STAGES * REPLICAS


class PipelineDemo(PipelineScenario[PipelineFigures]):
    def __init__(self, options: Options, folder: Path, screen: Screen) -> None:
        super().__init__(options, folder, screen)
        kill_leader = partial(kill_leader_with_work, microbatches=MICROBATCHES)
        self._leader = Fault(self.plan.kill_node_at, kill_leader)
        self._trainer = Fault(self.plan.kill_trainer_at, partial(kill_trainer, name=_TRAINER))
        self._late = Fault(self.plan.join_at or 0, self._join)

    def swarms(self) -> Iterator[Swarm[PipelineCluster]]:
        yield self.swarm(self._start, (self._leader, self._trainer, self._late))

    def _start(self, watch: Watch[PipelineCluster]) -> None:
        self.screen.say(
            f"start: {_HOSTS} nodes that host and train, and {_TRAINER}, which only trains"
        )
        honest = _HOSTS - bool(self.options.plant)
        invite = start_nodes(watch, self.run_file, honest)
        if self.options.plant:
            watch.start(f"n{_HOSTS}", "--join", invite, role="counts one twice", command=PLANTED)
        watch.start(_TRAINER, "--join", invite, "--no-host", role="trains only")
        until_staffed(watch)
        self.screen.say(f"training: {STAGES} stages x {REPLICAS} replicas, a trainer on every node")

    def _join(self, watch: Watch[PipelineCluster]) -> PipelineSnapshot | None:
        if self.plan.join_at is None:
            self.screen.say("no node joins late: the run is too short")
            return None
        return join(watch, f"n{_HOSTS + 1}")

    def figures(
        self, outcomes: Sequence[Outcome[PipelineCluster]], baseline: Baseline
    ) -> PipelineFigures:
        (outcome,) = outcomes
        comparison = baseline.comparison
        leader = self._leader.finding
        late = self._late.finding
        lost = leader.step not in counted_by(baseline.records, PeerID.from_text(leader.peer_id))
        served = late is not None and counted_by(baseline.records, PeerID.from_text(late.peer_id))
        return PipelineFigures(
            tokens=baseline.steps * self.plan.step_tokens,
            initial_loss=comparison.initial_loss,
            relative_difference=comparison.relative_difference,
            parameter_difference=comparison.parameter_difference,
            nodes_started=len(outcome.cluster.snapshots),
            nodes_killed=1 if lost else 0,
            trainers_killed=1,
            nodes_joined_late=1 if served else 0,
            recovery_seconds_max=max(leader.recovery_s, self._trainer.finding.recovery_s),
            tokens_per_second=self.plan.tokens / outcome.training_s,
            reference_tokens_per_second=comparison.reference_tokens_per_second,
            **baseline.figures(),
        )

    def broken_bounds(self, figures: PipelineFigures, baseline: Baseline) -> Iterator[str]:
        yield from baseline.accounts.problems
        yield from broken_bounds(figures, dtype=self.options.dtype, shortened=self.shortened)

    def summary(self, figures: PipelineFigures, baseline: Baseline) -> str:
        findings = (self._leader.finding, self._trainer.finding, self._late.finding)
        return summary(figures, *findings, baseline.comparison)


run = partial(run_scenario, PipelineDemo)
