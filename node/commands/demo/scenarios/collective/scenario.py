"""The scenario: start four peers, kill one, add one, export the models, compare and check."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.demo.comparison_process import compared
from murmura.node.commands.demo.result import Options, summary_text
from murmura.node.commands.demo.runner import Fault, Outcome, Scenario, Swarm, run_scenario
from murmura.node.commands.demo.scenarios.collective.cluster import (
    CollectiveCluster,
    CollectiveSnapshot,
)
from murmura.node.commands.demo.scenarios.collective.figures import CollectiveFigures, broken_bounds
from murmura.node.commands.demo.scenarios.collective.plan import PEERS, STEPS, make_plan
from murmura.node.commands.demo.screen import Screen
from murmura.node.commands.demo.story import join_late, kill_last, start_nodes, until_all_train
from murmura.node.commands.demo.watching import Watch

_LATE: Final = f"n{PEERS + 1}"


class CollectiveDemo(Scenario[CollectiveCluster, dict[str, Any], CollectiveFigures]):
    def __init__(self, options: Options, folder: Path, screen: Screen) -> None:
        super().__init__(options, folder, screen)
        self.steps = options.steps or STEPS
        self.plan = make_plan(
            self.run_file, data=options.data, steps=self.steps, planted=bool(options.plant)
        )

    def swarms(self) -> Iterator[Swarm[CollectiveCluster]]:
        yield Swarm(
            cluster_type=CollectiveCluster,
            start=self._start,
            faults=(Fault(self.plan.kill_at, _kill), Fault(self.plan.join_at, _join)),
            is_done=lambda cluster: cluster.finished,
            exporters=lambda cluster: cluster.up,
        )

    def _start(self, watch: Watch[CollectiveCluster]) -> None:
        self.screen.say(f"start: {PEERS} nodes, each with the whole model")
        start_nodes(watch, self.run_file, PEERS)
        until_all_train(watch)
        self.screen.say(f"training: {PEERS} peers average every 30 steps, half the model at a time")

    def baseline(self, outcomes: Sequence[Outcome[CollectiveCluster]]) -> dict[str, Any]:
        return compared(
            "collective.baseline:compare", self.run_file, outcomes[0].models, self.screen
        )

    def figures(
        self, outcomes: Sequence[Outcome[CollectiveCluster]], baseline: dict[str, Any]
    ) -> CollectiveFigures:
        survivors = outcomes[0].cluster.up
        late = outcomes[0].cluster.find(_LATE)
        return CollectiveFigures(
            peers=len(survivors),
            peers_killed=1,
            peers_joined_late=int(late.adoptions > 0 and late.rounds > 0),
            steps=self.steps,
            loss_before=baseline["loss_before"],
            loss=baseline["losses"][0],
            loss_one_process=baseline["loss"],
            outer_parameters_differ=baseline["differ"],
            rounds=max(snapshot.rounds for snapshot in survivors),
            rounds_missed=sum(snapshot.missed for snapshot in survivors),
            bytes_per_step=_bytes_per_step(survivors),
            # Sent and received, by each of PEERS, in a butterfly.
            bytes_per_step_data_parallel=2 * 2 * (PEERS - 1) / PEERS * 4 * baseline["parameters"],
        )

    def broken_bounds(self, figures: CollectiveFigures, baseline: dict[str, Any]) -> Iterator[str]:
        return broken_bounds(figures, shortened=self.shortened)

    def summary(self, figures: CollectiveFigures, baseline: dict[str, Any]) -> str:
        rows = [
            ("validation loss before, nats per byte", f"{figures.loss_before:.4f}"),
            ("validation loss after", f"{figures.loss:.4f}"),
            ("  one process that averages every gradient", f"{figures.loss_one_process:.4f}"),
            ("bytes per peer and step, all traffic", f"{figures.bytes_per_step:,.0f}"),
            (
                "  float32 gradients averaged in every step",
                f"{figures.bytes_per_step_data_parallel:,.0f}",
            ),
        ]
        return summary_text(
            rows,
            f"{figures.peers} peers at the end with the same outer parameters, {figures.peers_killed} killed, "
            f"{figures.peers_joined_late} joined late; {figures.rounds} rounds, {figures.rounds_missed} missed.",
            f"{figures.bytes_ratio:.0f} times fewer bytes, {figures.loss_ratio:.3f} times the loss; {figures.steps} steps, "
            f"{figures.timing}.",
        )


def _kill(watch: Watch[CollectiveCluster]) -> None:
    kill_last(watch, lambda victim: f"at step {victim.step}, in {victim.rounds} rounds")


def _join(watch: Watch[CollectiveCluster]) -> None:
    late = join_late(
        watch, _LATE, lambda now: now.find(_LATE).rounds or now.finished, what="to be in a round"
    ).find(_LATE)
    if late.rounds:
        watch.screen.say(f"joined: node {_LATE} takes part from step {late.step}")


def _bytes_per_step(peers: Sequence[CollectiveSnapshot]) -> float:
    """Return twice the bytes of all peers' own calls, per peer step: each is sent and received."""
    steps = sum(snapshot.trained for snapshot in peers)
    return 2 * sum(snapshot.exchanged_bytes for snapshot in peers) / max(1, steps)


run = partial(run_scenario, CollectiveDemo)
