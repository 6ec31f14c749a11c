"""`murmura demo --mode collective --attackers 3`: 8 verified peers, some Byzantine, vs. honest only."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any, ClassVar, Final

from murmura.node.commands.demo import result
from murmura.node.commands.demo.comparison_process import compared
from murmura.node.commands.demo.plan import Plan, text_table, write_plan
from murmura.node.commands.demo.result import Options, summary_text
from murmura.node.commands.demo.runner import Outcome, Scenario, Swarm, run_scenario
from murmura.node.commands.demo.scenarios.collective.attacker import HABITS
from murmura.node.commands.demo.scenarios.collective.cluster import CollectiveCluster
from murmura.node.commands.demo.screen import Screen
from murmura.node.commands.demo.story import START_STILL_S, start_nodes, until_all_train
from murmura.node.commands.demo.watching import Watch

PEERS: Final = 8
STEPS: Final = 480
"""Steps per peer: sixty rounds. A peer that attacks from the start is caught in the first few."""
LOSS_RATIO_MAX: Final = 1.03
SECONDS_MAX: Final = 300.0
_ATTACKER: Final = (
    sys.executable,
    "-P",
    "-m",
    "murmura.node.commands.demo.scenarios.collective.attacker",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class AttackedCollectiveFigures(result.DemoFigures):
    """The demo's metrics. Losses are validation losses in nats per byte."""

    DERIVED: ClassVar[tuple[str, ...]] = ("loss_ratio_to_clean",)

    peers: int
    attackers: int
    attackers_banned: int
    """By every honest peer."""
    honest_banned: int
    """By any honest peer."""
    steps: int
    loss: float
    loss_clean: float
    """The loss of the run with only the honest peers."""

    @property
    def loss_ratio_to_clean(self) -> float:
        return self.loss / self.loss_clean


class AttackDemo(Scenario[CollectiveCluster, dict[str, Any], AttackedCollectiveFigures]):
    def __init__(self, options: Options, folder: Path, screen: Screen) -> None:
        super().__init__(options, folder, screen)
        self.steps = options.steps or STEPS
        self._honest = [f"n{number + 1}" for number in range(PEERS - options.attackers)]
        self._banned: list[frozenset[str]] = []
        """The PeerIDs that each honest node has banned under attack."""

    def swarms(self) -> Iterator[Swarm[CollectiveCluster]]:
        yield self._swarm("clean", self.folder / "clean.toml", attackers=0)
        attacked = self._swarm("attacked", self.run_file, attackers=self.options.attackers)
        yield replace(attacked, on_done=self._read_bans)

    def _swarm(self, name: str, run_file: Path, *, attackers: int) -> Swarm[CollectiveCluster]:
        honest = len(self._honest)
        _plan(run_file, data=self.options.data, steps=self.steps, peers=honest + attackers)

        def start(watch: Watch[CollectiveCluster]) -> None:
            self.screen.say(f"start: {honest} honest peers, {attackers} Byzantine")
            invite = start_nodes(watch, run_file, honest)
            for number, habit in enumerate(islice(cycle(HABITS), attackers), 1):
                command = (*_ATTACKER, habit)
                watch.start(f"a{number}", "--join", invite, role=f"lies: {habit}", command=command)
            until_all_train(watch)

        return Swarm(
            name=name,
            cluster_type=CollectiveCluster,
            start=start,
            is_done=lambda cluster: all(cluster.find(node).finished for node in self._honest),
            still_s=START_STILL_S,
        )

    def _read_bans(self, watch: Watch[CollectiveCluster]) -> None:
        lists = (watch.ask(name, "bans")["bans"] for name in self._honest)
        self._banned = [frozenset(ban["peer_id"] for ban in bans) for bans in lists]
        counts = ", ".join(str(len(peers)) for peers in self._banned)
        self.screen.say(f"banned: {counts} by the honest peers")

    def baseline(self, outcomes: Sequence[Outcome[CollectiveCluster]]) -> dict[str, Any]:
        models = [outcome.models[0] for outcome in outcomes]
        return compared("collective.baseline:validate", self.run_file, models, self.screen)

    def figures(
        self, outcomes: Sequence[Outcome[CollectiveCluster]], baseline: dict[str, Any]
    ) -> AttackedCollectiveFigures:
        cluster = outcomes[-1].cluster
        honest = {cluster.find(name).peer_id for name in self._honest}
        attackers = {snapshot.peer_id for snapshot in cluster.up} - honest
        loss_clean, loss = baseline["losses"]
        return AttackedCollectiveFigures(
            peers=PEERS,
            attackers=self.options.attackers,
            attackers_banned=len(frozenset.intersection(*self._banned) & attackers),
            honest_banned=len(frozenset().union(*self._banned) & honest),
            steps=self.steps,
            loss=loss,
            loss_clean=loss_clean,
        )

    def broken_bounds(
        self, figures: AttackedCollectiveFigures, baseline: dict[str, Any]
    ) -> Iterator[str]:
        return _broken_bounds(figures, shortened=self.shortened)

    def summary(self, figures: AttackedCollectiveFigures, baseline: dict[str, Any]) -> str:
        return _summary(figures)


def _plan(run_file: Path, *, data: str, steps: int, peers: int) -> Plan:
    """Write the run file. All peers start together, or the first few could be mostly Byzantine.

    Raises NodeError if the text does not exist.
    """
    table, _ = text_table(data)
    text = f"""\
name = "under attack"
mode = "collective"
seed = 1

{table}
[model]
kind = "byte-transformer"
layers = 1
width = 64
heads = 4
context = 64

[training]
batch = 4
steps = {steps}

[optimizer]
kind = "adamw"
lr = 3e-3
warmup_steps = 0

[collective]
local_steps = 8
aggregate = "clip"
peers_to_start = {peers}

[security]
verify = true
"""
    return write_plan(run_file, text, kill_at=steps, join_at=steps)


def _broken_bounds(figures: AttackedCollectiveFigures, *, shortened: bool) -> Iterator[str]:
    if figures.honest_banned:
        yield f"{figures.honest_banned} honest peers are banned"
    if shortened:
        return
    if figures.attackers_banned < figures.attackers:
        yield f"{figures.attackers - figures.attackers_banned} attackers are not banned everywhere"
    if not figures.loss_ratio_to_clean <= LOSS_RATIO_MAX:
        yield (
            f"the validation loss is {figures.loss_ratio_to_clean:.3f} times that of the honest peers alone; at most {LOSS_RATIO_MAX:g} is"
            " allowed"
        )
    yield from figures.slow(SECONDS_MAX)


def _summary(figures: AttackedCollectiveFigures) -> str:
    rows = [
        ("validation loss, nats per byte", f"{figures.loss:.4f}"),
        ("  the honest peers alone", f"{figures.loss_clean:.4f}"),
    ]
    return summary_text(
        rows,
        f"{figures.attackers_banned} of {figures.attackers} attackers are banned by every honest peer, "
        f"and {figures.honest_banned} honest ones by any.",
        f"{figures.peers} peers, {figures.steps} steps, {figures.timing}.",
    )


run = partial(run_scenario, AttackDemo)
