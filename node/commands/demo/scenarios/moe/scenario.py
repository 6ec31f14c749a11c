"""The scenario: compare an undisturbed run, one with a kill and a join, and a single process."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.demo.comparison_process import compared
from murmura.node.commands.demo.result import Options, summary_text
from murmura.node.commands.demo.runner import Fault, Outcome, Scenario, Swarm, run_scenario
from murmura.node.commands.demo.scenarios.moe.cluster import MoeCluster
from murmura.node.commands.demo.scenarios.moe.figures import MoeFigures, broken_bounds
from murmura.node.commands.demo.scenarios.moe.plan import NODES, STEPS, make_plan
from murmura.node.commands.demo.screen import Screen
from murmura.node.commands.demo.story import join_late, kill_last, start_nodes, until_all_train
from murmura.node.commands.demo.watching import Watch
from murmura.node.machine.host.paths import Paths
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import ByteTransformerSpec

_CALM: Final = "calm"
_DISTURBED: Final = "kill"
_LATE: Final = f"n{NODES + 1}"
_POLL_EVERY_S: Final = 1.0
"""A status lists every expert. Four per second take a tenth of a node's event loop."""


class MoeDemo(Scenario[MoeCluster, dict[str, Any], MoeFigures]):
    def __init__(self, options: Options, folder: Path, screen: Screen) -> None:
        super().__init__(options, folder, screen)
        self.steps = options.steps or STEPS
        self.plan = make_plan(
            self.run_file, data=options.data, steps=self.steps, planted=bool(options.plant)
        )
        layers = self.plan.run.model.require(ByteTransformerSpec).layers
        self._experts = len(list(self.plan.run.settings(MoeSpec).uids(layers)))

    def swarms(self) -> Iterator[Swarm[MoeCluster]]:
        calm = Swarm(
            name=_CALM,
            cluster_type=MoeCluster,
            start=self._start,
            is_done=self._is_done,
            poll_every_s=_POLL_EVERY_S,
        )
        yield calm
        faults = (Fault(self.plan.kill_at, self._kill), Fault(self.plan.join_at, _join))
        yield replace(calm, name=_DISTURBED, start=self._start_again, faults=faults)

    def _start(self, watch: Watch[MoeCluster]) -> None:
        self.screen.say(f"start: {NODES} nodes, {self._experts} experts between them")
        start_nodes(watch, self.run_file, NODES)
        until_all_train(watch)
        loads = ", ".join(str(snapshot.hosted) for snapshot in watch.look().up)
        self.screen.say(f"training: {NODES} nodes host {loads} experts")

    def _start_again(self, watch: Watch[MoeCluster]) -> None:
        """Reuse the identities, which select the batches: other batches alone move the loss by 1%."""
        for number in range(1, NODES + 1):
            first, second = (self.folder / swarm / f"n{number}" for swarm in (_CALM, _DISTURBED))
            second.mkdir(mode=0o700)
            shutil.copy(Paths(first, first).identity, second)
        self._start(watch)

    def _kill(self, watch: Watch[MoeCluster]) -> None:
        kill_last(watch, lambda victim: f"with {victim.hosted} experts")
        cluster = watch.until(lambda now: now.hosted >= self._experts, what="adoption")
        self.screen.say(f"adopted: all {self._experts} experts are on {len(cluster.up)} nodes")

    def _is_done(self, cluster: MoeCluster) -> bool:
        has_trained = all(snapshot.step == self.steps for snapshot in cluster.up)
        return has_trained and cluster.hosted >= self._experts

    def baseline(self, outcomes: Sequence[Outcome[MoeCluster]]) -> dict[str, Any]:
        calm, disturbed = outcomes
        peers = [snapshot.peer_id for snapshot in calm.cluster.up]
        models = (*calm.models, *disturbed.models)
        return compared("moe.baseline:compare", self.run_file, models, self.screen, peers=peers)

    def figures(
        self, outcomes: Sequence[Outcome[MoeCluster]], baseline: dict[str, Any]
    ) -> MoeFigures:
        calm, disturbed = (outcome.cluster.snapshots for outcome in outcomes)
        late = outcomes[-1].cluster.find(_LATE)
        return MoeFigures(
            nodes=NODES,
            experts=self._experts,
            batches_per_node=self.steps,
            loss=baseline["losses"][1],
            loss_undisturbed=baseline["losses"][0],
            loss_one_process=baseline["loss"],
            experts_adopted=sum(snapshot.adopted for snapshot in disturbed),
            experts_lost=sum(snapshot.lost for snapshot in (*calm, *disturbed)),
            steps_failed=sum(snapshot.failed for snapshot in (*calm, *disturbed)),
            nodes_killed=sum(snapshot.fate == "killed" for snapshot in disturbed),
            nodes_joined=int(late.hosted > 0 and late.step == self.steps),
            one_process_by_rate=baseline["by_rate"],
        )

    def broken_bounds(self, figures: MoeFigures, baseline: dict[str, Any]) -> Iterator[str]:
        return broken_bounds(figures, shortened=self.shortened)

    def summary(self, figures: MoeFigures, baseline: dict[str, Any]) -> str:
        rows = [
            ("validation loss, one host killed, one node joined", f"{figures.loss:.4f}"),
            ("  the same run undisturbed", f"{figures.loss_undisturbed:.4f}"),
            ("  one process, the same samples, its best rate", f"{figures.loss_one_process:.4f}"),
        ]
        return summary_text(
            rows,
            f"{figures.experts} experts on {figures.nodes} nodes: {figures.experts_adopted} adopted, {figures.experts_lost} lost; "
            f"{figures.steps_failed} steps failed.",
            f"{figures.batches_per_node} batches each, {figures.timing}.",
        )


def _join(watch: Watch[MoeCluster]) -> None:
    cluster = join_late(
        watch,
        _LATE,
        lambda now: now.find(_LATE).step and now.find(_LATE).hosted,
        what="to train and to host",
    )
    watch.screen.say(f"joined: node {_LATE} trains, and hosts {cluster.find(_LATE).hosted}")


run = partial(run_scenario, MoeDemo)
