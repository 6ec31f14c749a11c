"""The scenario: start eight peers, kill one, add one, export all models, compare and check."""

from __future__ import annotations

import shutil
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from murmura.node.demo.comparison_process import compared
from murmura.node.demo.plan import Plan
from murmura.node.demo.result import Options, Result
from murmura.node.demo.scenarios.gossip.cluster import GossipCluster, view
from murmura.node.demo.scenarios.gossip.figures import Figures, broken_bounds
from murmura.node.demo.scenarios.gossip.plan import PEERS, STEPS, make_plan
from murmura.node.demo.screen import Screen
from murmura.node.demo.story import (
    NODE_FLAGS,
    export_models,
    join_late,
    kill_last,
    start_nodes,
    until_all_train,
)
from murmura.node.demo.watching import Watch
from murmura.node.errors import NodeError
from murmura.node.host.limits import processor
from murmura.swarm.system.readings import process_age_s

TARGET: Final = 90.0
LOOKS: Final = 5
"""Samples of the mean accuracy, evenly spaced over the batches."""
REFERENCE: Final = "murmura.node.demo.scenarios.gossip.reference_process"


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What happened to the swarm."""

    models: dict[str, Path]
    """Keyed by surviving peer."""
    exchanges_to_target: float | None
    course: tuple[tuple[float, float], ...]
    """(mean batches trained, mean accuracy) at `LOOKS` points."""
    killed_at: int
    began_at: int
    """Mean batches when the late peer began to train: some seconds after it was started."""
    joined_late: int
    refused: int
    failures: tuple[str, ...]


def run(options: Options, folder: Path, screen: Screen, *, model: Path) -> Result:
    """Run the scenario. Raises NodeError when it could not finish."""
    if options.data or options.plant:
        raise NodeError("the gossip demo trains on the digits, and does not support injected bugs")
    plan = make_plan(folder / "run.toml", steps=options.steps or STEPS)
    outcome = train(plan, folder, screen)
    asked = (plan.run_file, plan.kill_at, plan.join_at, *outcome.models.values())
    found = compared(REFERENCE, asked, folder, screen)
    shutil.copyfile(next(iter(outcome.models.values())), model)
    figures = Figures(
        peers=len(outcome.models),
        peers_killed=1,
        peers_joined_late=outcome.joined_late,
        batches_per_peer=plan.run.training.steps,
        accuracy_mean=statistics.fmean(found["accuracies"]),
        accuracy_min=min(found["accuracies"]),
        accuracy_reference=found["accuracy_reference"],
        accuracy_alone_mean=found["accuracy_alone_mean"],
        exchanges_to_target=outcome.exchanges_to_target,
        plain_exchanges_to_target=found["plain_exchanges"],
        plain_exchanges_cap=found["plain_exchanges_cap"],
        plain_accuracy=found["plain_accuracy"],
        models_refused=outcome.refused,
        seconds=process_age_s(),
        **processor(),
    )
    return Result(
        figures=figures.to_json(),
        summary=_summary(figures),
        broken=(*outcome.failures, *broken_bounds(figures, shortened=options.steps is not None)),
    )


def train(plan: Plan, folder: Path, screen: Screen) -> Outcome:
    """Train to the last batch, injecting the scheduled events."""
    steps = plan.run.training.steps
    course = _Course(steps)
    with Watch(folder, screen, view(steps), NODE_FLAGS) as watch:
        screen.say(f"start: {PEERS} nodes, each with its own model and a partition of the data")
        start_nodes(watch, plan.run_file, PEERS, role="trains")
        until_all_train(watch)
        screen.say(f"training: {PEERS} peers, {plan.run.data.kind}, Dirichlet partitions")
        watch.until(course.seen(lambda cluster: cluster.mean_step >= plan.kill_at), what="training")
        victim = kill_last(watch, lambda victim: f"after {victim.step} batches")
        watch.until(course.seen(lambda cluster: cluster.mean_step >= plan.join_at), what="training")
        late = f"n{PEERS + 1}"
        trains = course.seen(lambda cluster: cluster.find(late).step)
        cluster = join_late(watch, late, trains, what="to train")
        how = "a neighbour's model" if cluster.find(late).started_from else "a model of its own"
        screen.say(f"joined: node {late} started from {how}")
        watch.until(
            course.seen(lambda now: all(snapshot.step == steps for snapshot in now.up)),
            what="the last batch",
        )
        joined = watch.look().find(late)
        models = export_models(watch, folder)
        refused = sum(snapshot.refused for snapshot in watch.look().up)
        failures = watch.leave()
    return Outcome(
        models=models,
        exchanges_to_target=course.target_at,
        course=tuple(course.points),
        killed_at=int(victim.step or 0),
        began_at=int(cluster.mean_step),
        joined_late=int(bool(joined.started_from) and joined.step == steps),
        refused=refused,
        failures=tuple(failures),
    )


class _Course:
    """The mean accuracy observed while the initial peers train."""

    def __init__(self, steps: int) -> None:
        self._steps = steps
        self.target_at: float | None = None
        self.points: list[tuple[float, float]] = []

    def seen(self, condition: Callable[[GossipCluster], Any]) -> Callable[[GossipCluster], Any]:
        """Wrap a wait condition so that every poll is recorded."""

        def noted(cluster: GossipCluster) -> Any:
            accuracy = cluster.mean_accuracy
            exchanges = cluster.mean_exchanges
            if accuracy is not None:
                if accuracy >= TARGET and self.target_at is None:
                    self.target_at = exchanges
                if cluster.mean_step >= self._steps * (len(self.points) + 1) / LOOKS:
                    self.points.append((cluster.mean_step, accuracy))
            return condition(cluster)

        return noted


def _summary(figures: Figures) -> str:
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
    lines = [f"{name:<48}{value:>16}" for name, value in rows]
    lines += [
        "",
        f"{figures.peers} peers at the end, {figures.peers_killed} killed, {figures.peers_joined_late} joined late; "
        f"{figures.batches_per_peer} batches each, {figures.seconds:.0f} s on {figures.cores} cores ({figures.processor}).",
        "",
    ]
    return "\n".join(["", *lines])


def _number(value: float | None) -> str:
    return "never" if value is None else f"{value:.0f}"
