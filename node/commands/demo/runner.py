"""Plays any scenario: trains its swarms through their faults, runs its baseline, checks its bounds."""

from __future__ import annotations

import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Generic, TypeVar

from murmura.node.commands.demo.cluster import ClusterT, Snapshot
from murmura.node.commands.demo.result import DemoFigures, Options, Result
from murmura.node.commands.demo.screen import Screen
from murmura.node.commands.demo.story import NODE_FLAGS, export_models
from murmura.node.commands.demo.watching import EVERY_S, STILL_S, Watch

BaselineT = TypeVar("BaselineT")
FiguresT = TypeVar("FiguresT", bound=DemoFigures)
FindingT = TypeVar("FindingT")


@dataclass(slots=True)
class Fault(Generic[FindingT]):
    """A kill, a late join or another disturbance, once the swarm has reached a step."""

    step: int
    inject: Callable[[Watch[Any]], FindingT]
    finding: FindingT = field(init=False, repr=False)
    """What `inject` has returned."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Swarm(Generic[ClusterT]):
    """A group of local nodes that trains one run to its end."""

    name: str = ""
    """Its subdirectory, in a scenario with several swarms."""
    cluster_type: type[ClusterT]
    flags: Sequence[str] = ()
    start: Callable[[Watch[ClusterT]], object]
    """Starts the nodes, and returns once they train."""
    faults: Sequence[Fault[Any]] = ()
    is_done: Callable[[ClusterT], bool]
    still_s: float = STILL_S
    """The time without progress after which the wait for `is_done` fails."""
    poll_every_s: float = EVERY_S
    """The interval of the polls while it trains."""
    exporters: Callable[[ClusterT], Sequence[Snapshot]] = lambda cluster: cluster.up[:1]
    on_poll: Callable[[ClusterT], object] = lambda cluster: None
    on_done: Callable[[Watch[ClusterT]], object] = lambda watch: None


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome(Generic[ClusterT]):
    """What became of a swarm."""

    cluster: ClusterT
    """The last poll before its nodes were stopped."""
    models: Sequence[Path]
    training_s: float
    failures: Sequence[str]
    """A message for each node that did not stop cleanly."""


class Scenario(ABC, Generic[ClusterT, BaselineT, FiguresT]):
    """What distinguishes one demo. A constructor writes the run file, and may raise NodeError."""

    def __init__(self, options: Options, folder: Path, screen: Screen) -> None:
        self.options = options
        self.folder = folder
        self.screen = screen
        self.run_file = folder / "run.toml"
        self.shortened = options.steps is not None
        """The user chose the number of steps, so bounds on learning do not apply."""

    @abstractmethod
    def swarms(self) -> Iterable[Swarm[ClusterT]]:
        """Return the swarms to train in turn. The last one's model is the demo's."""

    @abstractmethod
    def baseline(self, outcomes: Sequence[Outcome[ClusterT]]) -> BaselineT:
        """Evaluate the swarms' models, and whatever they are compared with."""

    @abstractmethod
    def figures(self, outcomes: Sequence[Outcome[ClusterT]], baseline: BaselineT) -> FiguresT:
        """Return the demo's metrics."""

    @abstractmethod
    def broken_bounds(self, figures: FiguresT, baseline: BaselineT) -> Iterable[str]:
        """Return a message for each violated bound."""

    @abstractmethod
    def summary(self, figures: FiguresT, baseline: BaselineT) -> str:
        """Return the report for the user."""


def run_scenario(
    kind: type[Scenario[Any, Any, Any]],
    options: Options,
    folder: Path,
    screen: Screen,
    *,
    model: Path,
) -> Result:
    """Play a scenario, and write its model. Raises NodeError if it cannot finish."""
    scenario = kind(options, folder, screen)
    outcomes = [train(swarm, folder, screen) for swarm in scenario.swarms()]
    shutil.copyfile(outcomes[-1].models[0], model)
    baseline = scenario.baseline(outcomes)
    figures = scenario.figures(outcomes, baseline)
    failures = (failure for outcome in outcomes for failure in outcome.failures)
    return Result(
        figures=figures.to_json(),
        summary=scenario.summary(figures, baseline),
        broken=(*failures, *scenario.broken_bounds(figures, baseline)),
    )


def train(swarm: Swarm[ClusterT], folder: Path, screen: Screen) -> Outcome[ClusterT]:
    """Train a swarm to its end, and leave no node running. Raises NodeError."""
    folder /= swarm.name
    folder.mkdir(exist_ok=True)
    with Watch(folder, screen, swarm.cluster_type, (*NODE_FLAGS, *swarm.flags)) as watch:
        swarm.start(watch)
        began_s = time.monotonic()
        watch.on_poll = swarm.on_poll
        for fault in swarm.faults:
            _inject(watch, fault, swarm.poll_every_s)
        cluster = watch.until(
            swarm.is_done,
            what="the end of training",
            every_s=swarm.poll_every_s,
            still_s=swarm.still_s,
        )
        training_s = time.monotonic() - began_s
        swarm.on_done(watch)
        models = export_models(watch, folder, swarm.exporters(cluster))
        cluster = watch.look()
        screen.say("draining")
        failures = watch.leave()
    return Outcome(
        cluster=cluster, models=list(models.values()), training_s=training_s, failures=failures
    )


def _inject(watch: Watch[Any], fault: Fault[Any], every_s: float) -> None:
    watch.until(lambda cluster: cluster.position >= fault.step, what="training", every_s=every_s)
    fault.finding = fault.inject(watch)
