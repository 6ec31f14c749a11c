"""The scenario: start eight peers, kill one, add one, export all models, compare and check."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.demo.comparison_process import compared
from murmura.node.commands.demo.result import Options, summary_text
from murmura.node.commands.demo.runner import Fault, Outcome, Scenario, Swarm, run_scenario
from murmura.node.commands.demo.scenarios.gossip.cluster import GossipCluster
from murmura.node.commands.demo.scenarios.gossip.figures import GossipFigures, broken_bounds
from murmura.node.commands.demo.scenarios.gossip.plan import PEERS, STEPS, TARGET, make_plan
from murmura.node.commands.demo.screen import Screen
from murmura.node.commands.demo.story import join_late, kill_last, start_nodes, until_all_train
from murmura.node.commands.demo.watching import Watch
from murmura.node.errors import NodeError

LOOKS: Final = 5
"""Samples of the mean accuracy, evenly spaced over the batches."""
_LATE: Final = f"n{PEERS + 1}"


class GossipDemo(Scenario[GossipCluster, dict[str, Any], GossipFigures]):
    def __init__(self, options: Options, folder: Path, screen: Screen) -> None:
        super().__init__(options, folder, screen)
        if options.data:
            raise NodeError("the gossip demo trains on the digits, and does not take --data")
        self.steps = options.steps or STEPS
        self.plan = make_plan(self.run_file, steps=self.steps, planted=bool(options.plant))
        self.kill = Fault(self.plan.kill_at, _kill)
        self.join = Fault(self.plan.join_at, _join)
        self.course: list[tuple[float, float]] = []
        """(mean batches trained, mean accuracy) at `LOOKS` points."""
        self._exchanges_to_target: float | None = None

    def swarms(self) -> Iterator[Swarm[GossipCluster]]:
        yield Swarm(
            cluster_type=GossipCluster,
            start=self._start,
            faults=(self.kill, self.join),
            is_done=lambda cluster: all(snapshot.step == self.steps for snapshot in cluster.up),
            exporters=lambda cluster: cluster.up,
            on_poll=self._record_accuracy,
        )

    def _start(self, watch: Watch[GossipCluster]) -> None:
        self.screen.say(
            f"start: {PEERS} nodes, each with its own model and a partition of the data"
        )
        start_nodes(watch, self.run_file, PEERS)
        until_all_train(watch)
        self.screen.say(f"training: {PEERS} peers, {self.plan.run.data.kind}, Dirichlet partitions")

    def _record_accuracy(self, cluster: GossipCluster) -> None:
        if (accuracy := cluster.mean_accuracy) is None:
            return
        if accuracy >= TARGET and self._exchanges_to_target is None:
            self._exchanges_to_target = cluster.mean_exchanges
        if cluster.mean_step >= self.steps * (len(self.course) + 1) / LOOKS:
            self.course.append((cluster.mean_step, accuracy))

    def baseline(self, outcomes: Sequence[Outcome[GossipCluster]]) -> dict[str, Any]:
        steps = {"kill_at": self.kill.step, "join_at": self.join.step}
        models = outcomes[0].models
        return compared("gossip.baseline:compare", self.run_file, models, self.screen, **steps)

    def figures(
        self, outcomes: Sequence[Outcome[GossipCluster]], baseline: dict[str, Any]
    ) -> GossipFigures:
        survivors = outcomes[0].cluster.up
        late = outcomes[0].cluster.find(_LATE)
        return GossipFigures(
            peers=len(survivors),
            peers_killed=1,
            peers_joined_late=int(bool(late.started_from) and late.step == self.steps),
            batches_per_peer=self.steps,
            accuracy_mean=statistics.fmean(baseline["accuracies"]),
            accuracy_min=min(baseline["accuracies"]),
            accuracy_reference=baseline["accuracy_reference"],
            accuracy_alone_mean=baseline["accuracy_alone_mean"],
            exchanges_to_target=self._exchanges_to_target,
            plain_exchanges_to_target=baseline["plain_exchanges"],
            plain_exchanges_cap=baseline["plain_exchanges_cap"],
            plain_accuracy=baseline["plain_accuracy"],
            models_refused=sum(snapshot.refused for snapshot in survivors),
        )

    def broken_bounds(self, figures: GossipFigures, baseline: dict[str, Any]) -> Iterator[str]:
        return broken_bounds(figures, shortened=self.shortened)

    def summary(self, figures: GossipFigures, baseline: dict[str, Any]) -> str:
        plain = figures.plain_exchanges_to_target
        rows = [
            ("mean accuracy of the peers' models", f"{figures.accuracy_mean:.1f} %"),
            ("  the worst of them", f"{figures.accuracy_min:.1f} %"),
            ("one model that saw all data, as many samples", f"{figures.accuracy_reference:.1f} %"),
            ("peers that never exchange", f"{figures.accuracy_alone_mean:.1f} %"),
            ("exchanges until 90 %", _number(figures.exchanges_to_target)),
            (
                "  without the variance correction",
                _number(plain) if plain else f"more than {figures.plain_exchanges_cap:.0f}",
            ),
        ]
        return summary_text(
            rows,
            f"{figures.peers} peers at the end, {figures.peers_killed} killed, {figures.peers_joined_late} joined late; "
            f"{figures.batches_per_peer} batches each, {figures.timing}.",
        )


def _kill(watch: Watch[GossipCluster]) -> int:
    """Kill a peer, and return how many batches it had trained."""
    return kill_last(watch, lambda victim: f"after {victim.step} batches").step or 0


def _join(watch: Watch[GossipCluster]) -> int:
    """Add a peer, and return the mean number of batches when it began to train."""
    cluster = join_late(watch, _LATE, lambda now: now.find(_LATE).step, what="to train")
    how = "a neighbour's model" if cluster.find(_LATE).started_from else "a model of its own"
    watch.screen.say(f"joined: node {_LATE} started from {how}")
    return int(cluster.mean_step)


def _number(value: float | None) -> str:
    return "never" if value is None else f"{value:.0f}"


run = partial(run_scenario, GossipDemo)
