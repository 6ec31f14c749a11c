"""The scenario: compare an undisturbed run, one with a kill and a join, and a single process."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.node.demo.comparison_process import compared
from murmura.node.demo.plan import Plan
from murmura.node.demo.result import Options, Result
from murmura.node.demo.scenarios.moe.cluster import MoeSnapshot, view
from murmura.node.demo.scenarios.moe.figures import Figures, broken_bounds
from murmura.node.demo.scenarios.moe.plan import NODES, STEPS, make_plan
from murmura.node.demo.screen import Screen
from murmura.node.demo.story import NODE_FLAGS, join_late, kill_last, start_nodes, until_all_train
from murmura.node.demo.watching import Watch
from murmura.node.errors import NodeError
from murmura.node.host.limits import processor
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import ByteTransformerSpec
from murmura.swarm.system.readings import process_age_s

REFERENCE: Final = "murmura.node.demo.scenarios.moe.reference_process"


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What happened to one swarm."""

    model: Path
    peers: tuple[str, ...]
    """The PeerIDs of the initial nodes."""
    snapshots: tuple[MoeSnapshot, ...]
    """The last snapshot of each node."""
    joined: int
    failures: tuple[str, ...]


def run(options: Options, folder: Path, screen: Screen, *, model: Path) -> Result:
    """Run the scenario. Raises NodeError when it could not finish."""
    if options.plant:
        raise NodeError("the moe demo does not support injected bugs")
    plan = make_plan(folder / "run.toml", data=options.data, steps=options.steps or STEPS)
    calm = train(plan, folder / "calm", screen, disturbed=False)
    outcome = train(plan, folder / "kill", screen, disturbed=True)
    asked = (plan.run_file, ",".join(calm.peers), calm.model, outcome.model)
    found = compared(REFERENCE, asked, folder, screen)
    shutil.copyfile(outcome.model, model)
    figures = Figures(
        nodes=NODES,
        experts=_experts(plan),
        batches_per_node=plan.run.training.steps,
        loss=found["losses"][1],
        loss_undisturbed=found["losses"][0],
        loss_one_process=found["loss"],
        experts_adopted=sum(snapshot.adopted for snapshot in outcome.snapshots),
        experts_lost=sum(snapshot.lost for snapshot in (*calm.snapshots, *outcome.snapshots)),
        steps_failed=sum(snapshot.failed for snapshot in (*calm.snapshots, *outcome.snapshots)),
        nodes_killed=sum(snapshot.fate == "killed" for snapshot in outcome.snapshots),
        nodes_joined=outcome.joined,
        seconds=process_age_s(),
        **processor(),
    )
    broken = broken_bounds(figures, shortened=options.steps is not None)
    return Result(
        figures=figures.to_json() | {"one_process_by_rate": found["by_rate"]},
        summary=_summary(figures),
        broken=(*calm.failures, *outcome.failures, *broken),
    )


def _experts(plan: Plan) -> int:
    model = plan.run.model.require(ByteTransformerSpec)
    return len(list(plan.run.settings(MoeSpec).uids(model.layers)))


def train(plan: Plan, folder: Path, screen: Screen, *, disturbed: bool) -> Outcome:
    """Train from the first batch to the last; `disturbed`: one host is killed, and a node joins."""
    folder.mkdir()
    steps = plan.run.training.steps
    experts = _experts(plan)
    late = f"n{NODES + 1}"
    joined = 0
    with Watch(folder, screen, view(steps, experts), NODE_FLAGS) as watch:
        screen.say(f"start: {NODES} nodes, {experts} experts between them")
        start_nodes(watch, plan.run_file, NODES, role="hosts, trains")
        until_all_train(watch)
        began = watch.look().up
        loads = ", ".join(str(snapshot.hosted) for snapshot in began)
        screen.say(f"training: {NODES} nodes host {loads} experts")
        if disturbed:
            watch.until(lambda cluster: cluster.mean_step >= plan.kill_at, what="training")
            kill_last(watch, lambda victim: f"with {victim.hosted} experts")
            watch.until(lambda cluster: cluster.hosted >= experts, what="adoption")
            screen.say(f"adopted: all {experts} experts are on {len(watch.look().up)} nodes")
            watch.until(lambda cluster: cluster.mean_step >= plan.join_at, what="training")
            cluster = join_late(
                watch,
                late,
                lambda cluster: cluster.find(late).step and cluster.find(late).hosted,
                what="to train and to host",
            )
            screen.say(f"joined: node {late} trains, and hosts {cluster.find(late).hosted}")
        watch.until(
            lambda cluster: all(snapshot.step == steps for snapshot in cluster.up),
            what="the last batch",
        )
        watch.until(lambda cluster: cluster.hosted >= experts, what="every expert")
        if disturbed:
            snapshot = watch.look().find(late)
            joined = int(snapshot.hosted > 0 and snapshot.step == steps)
        model = folder / "model.safetensors"
        watch.ask("n1", "export", path=str(model))
        snapshots = tuple(watch.look().snapshots)
        failures = watch.leave()
    return Outcome(
        model=model,
        peers=tuple(snapshot.peer_id for snapshot in began),
        snapshots=snapshots,
        joined=joined,
        failures=tuple(failures),
    )


def _summary(figures: Figures) -> str:
    rows = [
        ("validation loss, one host killed, one node joined", figures.loss),
        ("  the same run undisturbed", figures.loss_undisturbed),
        ("  one process, the same samples, its best rate", figures.loss_one_process),
    ]
    lines = [f"{name:<52}{value:>10.4f}" for name, value in rows]
    lines += [
        "",
        f"{figures.experts} experts on {figures.nodes} nodes: {figures.experts_adopted} adopted, {figures.experts_lost} lost; "
        f"{figures.steps_failed} steps failed.",
        f"{figures.batches_per_node} batches each, {figures.seconds:.0f} s on {figures.cores} cores ({figures.processor}).",
        "",
    ]
    return "\n".join(["", *lines])
