"""The scenario: start four peers, kill one, add one, export the models, compare and check."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.node.demo.comparison_process import compared
from murmura.node.demo.plan import Plan
from murmura.node.demo.result import Options, Result
from murmura.node.demo.scenarios.collective.cluster import CollectiveSnapshot, view
from murmura.node.demo.scenarios.collective.figures import Figures, broken_bounds
from murmura.node.demo.scenarios.collective.plan import PEERS, STEPS, make_plan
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

REFERENCE: Final = "murmura.node.demo.scenarios.collective.reference_process"


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What happened to the swarm."""

    models: tuple[Path, ...]
    snapshots: tuple[CollectiveSnapshot, ...]
    """The last snapshot of each surviving node."""
    joined_late: int
    failures: tuple[str, ...]


def run(options: Options, folder: Path, screen: Screen, *, model: Path) -> Result:
    """Run the scenario. Raises NodeError when it could not finish."""
    if options.plant:
        raise NodeError("the collective demo does not support injected bugs")
    plan = make_plan(folder / "run.toml", data=options.data, steps=options.steps or STEPS)
    outcome = train(plan, folder, screen)
    found = compared(REFERENCE, [plan.run_file, *outcome.models], folder, screen)
    shutil.copyfile(outcome.models[0], model)
    figures = Figures(
        peers=len(outcome.models),
        peers_killed=1,
        peers_joined_late=outcome.joined_late,
        steps=plan.run.training.steps,
        loss_before=found["loss_before"],
        loss=found["losses"][0],
        loss_one_process=found["loss"],
        outer_parameters_differ=found["differ"],
        rounds=max(snapshot.rounds for snapshot in outcome.snapshots),
        rounds_missed=sum(snapshot.missed for snapshot in outcome.snapshots),
        bytes_per_step=_bytes_per_step(outcome),
        # Sent and received, by each of PEERS, in a butterfly.
        bytes_per_step_data_parallel=2 * 2 * (PEERS - 1) / PEERS * 4 * found["parameters"],
        seconds=process_age_s(),
        **processor(),
    )
    return Result(
        figures=figures.to_json(),
        summary=_summary(figures),
        broken=(*outcome.failures, *broken_bounds(figures, shortened=options.steps is not None)),
    )


def _bytes_per_step(outcome: Outcome) -> float:
    """Return twice the bytes of all peers' own calls, per peer step: each is sent and received."""
    steps = sum(snapshot.trained for snapshot in outcome.snapshots)
    return 2 * sum(snapshot.exchanged_bytes for snapshot in outcome.snapshots) / max(1, steps)


def train(plan: Plan, folder: Path, screen: Screen) -> Outcome:
    """Train to the last step, injecting the scheduled events."""
    with Watch(folder, screen, view(plan.run.training.steps), NODE_FLAGS) as watch:
        screen.say(f"start: {PEERS} nodes, each with the whole model")
        start_nodes(watch, plan.run_file, PEERS, role="trains")
        until_all_train(watch)
        screen.say(f"training: {PEERS} peers average every 30 steps, half the model at a time")
        watch.until(lambda cluster: cluster.step >= plan.kill_at, what="training")
        kill_last(watch, lambda victim: f"at step {victim.step}, in {victim.rounds} rounds")
        watch.until(lambda cluster: cluster.step >= plan.join_at, what="training")
        late = f"n{PEERS + 1}"
        cluster = join_late(
            watch,
            late,
            lambda cluster: cluster.find(late).rounds or cluster.finished,
            what="to be in a round",
        )
        if cluster.find(late).rounds:
            screen.say(f"joined: node {late} takes part from step {cluster.find(late).step}")
        watch.until(lambda cluster: cluster.finished, what="the last rounds")
        joined = watch.look().find(late)
        models = export_models(watch, folder)
        snapshots = tuple(watch.look().up)
        failures = watch.leave()
    return Outcome(
        models=tuple(models.values()),
        snapshots=snapshots,
        joined_late=int(joined.adoptions > 0 and joined.rounds > 0),
        failures=tuple(failures),
    )


def _summary(figures: Figures) -> str:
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
    lines = [f"{name:<48}{value:>16}" for name, value in rows]
    lines += [
        "",
        f"{figures.peers} peers at the end with the same outer parameters, {figures.peers_killed} killed, "
        f"{figures.peers_joined_late} joined late; {figures.rounds} rounds, {figures.rounds_missed} missed.",
        f"{figures.bytes_ratio:.0f} times fewer bytes, {figures.loss_ratio:.3f} times the loss; {figures.steps} steps, "
        f"{figures.seconds:.0f} s on {figures.cores} cores ({figures.processor}).",
        "",
    ]
    return "\n".join(["", *lines])
