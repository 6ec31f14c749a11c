"""A scenario in which all nodes lose power mid-run, then resume from their disks and finish."""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

from murmura.node.demo import result
from murmura.node.demo.result import Options, Result
from murmura.node.demo.scenarios.pipeline.accounts import audit, merge_journals
from murmura.node.demo.scenarios.pipeline.cluster import PipelineCluster, view
from murmura.node.demo.scenarios.pipeline.comparison import Comparison, compare
from murmura.node.demo.scenarios.pipeline.figures import DECIMALS, inexact
from murmura.node.demo.scenarios.pipeline.plan import REPLICAS, STAGES, STEPS, Plan, make_plan
from murmura.node.demo.screen import Screen
from murmura.node.demo.story import NODE_FLAGS, START_STILL_S, start_nodes
from murmura.node.demo.watching import Watch
from murmura.node.host.limits import processor
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import Record
from murmura.swarm.pipeline.recovery.journal import read_journal
from murmura.swarm.system.readings import process_age_s

EVERY_STEPS_MAX: Final = 16
"""Steps between checkpoints; fewer in a short run."""
NODES: Final = STAGES * REPLICAS
_EXPORT_S: Final = 60.0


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
class Figures(result.Figures):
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


def run(options: Options, folder: Path, screen: Screen, *, model: Path) -> Result:
    """Run the scenario. Raises NodeError when it could not finish."""
    plan = make_plan(
        folder / "run.toml", data=options.data, steps=options.steps or STEPS, dtype=options.dtype
    )
    lost, failures = _train(plan, folder, model, screen)
    screen.say("comparing: the same model on the same batches, in one process that never stopped")
    comparison = compare(
        plan.run_file,
        model,
        folder / "reference.log",
        on_step=lambda step, loss: screen.progress(f"one process: step {step}, loss {loss:.3f}"),
    )
    accounts = audit(_journals(folder).values(), stages=STAGES, expected=comparison.trained_on)
    figures = Figures(
        steps=pipeline_of(plan.run).steps,
        nodes=NODES,
        lost_at_step=lost.at_step,
        resumed_step=lost.resumed_step,
        steps_lost=None if lost.resumed_step is None else lost.at_step - lost.resumed_step,
        steps_lost_allowed=lost.steps_lost_allowed,
        resume_seconds=lost.resume_s,
        final_loss=comparison.final_loss,
        reference_loss=comparison.reference_loss,
        relative_difference=comparison.relative_difference,
        parameter_difference=comparison.parameter_difference,
        microbatches_expected=accounts.expected,
        microbatches_missing=accounts.missing,
        microbatches_repeated=accounts.repeated,
        seconds=process_age_s(),
        **processor(),
    )
    return Result(
        figures=figures.to_json(),
        summary=_summary(figures, comparison),
        broken=(*failures, *accounts.problems, *broken_bounds(figures, dtype=options.dtype)),
    )


def broken_bounds(figures: Figures, *, dtype: str) -> Iterator[str]:
    """Yield a message for each violated bound."""
    yield from inexact(figures, dtype)
    if figures.steps_lost is None:
        yield "the run did not resume from its checkpoints"
    elif not 0 <= figures.steps_lost <= figures.steps_lost_allowed:
        yield f"{figures.steps_lost} steps were lost; at most {figures.steps_lost_allowed} are allowed"


# --- the swarm ---


def _train(plan: Plan, folder: Path, model: Path, screen: Screen) -> tuple[Lost, list[str]]:
    """Train to the middle, lose power, start again, and train to the end."""
    pipeline = pipeline_of(plan.run)
    every = max(2, min(EVERY_STEPS_MAX, pipeline.steps // 6))
    flags = (*NODE_FLAGS, "--data", pipeline.data.pattern, "--checkpoint-every-steps", str(every))
    with Watch(folder, screen, view(pipeline.steps), flags) as watch:
        commands = _start(watch, plan)
        began_s = time.monotonic()
        first = watch.look().step
        # Two steps before a checkpoint is due, where the most would be lost.
        lose_at = pipeline.steps // 2 // every * every + every - 2
        cluster = watch.until(lambda cluster: cluster.step >= lose_at, what="training")
        step_s = (time.monotonic() - began_s) / max(1, cluster.step - first)
        write_s = _write_seconds(watch)
        watch.kill_all()
        at_step = max(record.step for j in _journals(folder).values() for record in j)
        screen.say(f"power lost: SIGKILL to all {NODES} nodes, with step {at_step} committed")
        again_s = time.monotonic()
        for name, command in commands.items():
            watch.start(name, *command, role="restarts")
        watch.until(_all_serve, what="all nodes to serve again", still_s=START_STILL_S)
        resume_s = time.monotonic() - again_s
        resumed = _resumed_at(folder)
        screen.say(f"resumed: from step {resumed}, {resume_s:.1f} s after the start")
        watch.until(lambda cluster: _finished(cluster, pipeline.steps), what="the last step")
        watch.ask("n1", "export", timeout_s=_EXPORT_S, path=str(model))
        failures = watch.leave()
    allowed = every + max(1, math.ceil(write_s / step_s))
    lost = Lost(
        at_step=at_step, resumed_step=resumed, steps_lost_allowed=allowed, resume_s=resume_s
    )
    return lost, failures


def _start(watch: Watch[PipelineCluster], plan: Plan) -> Mapping[str, tuple[str, ...]]:
    """Start all nodes, wait until every stage has its replicas, and return each one's command line.

    The first has a fixed address, so that the others find it again.
    """
    watch.screen.say(f"start: {NODES} nodes that host and train, and write checkpoints")
    listen = ("--listen", f"/ip4/127.0.0.1/tcp/{_free_port()}")
    invite = start_nodes(watch, plan.run_file, NODES, *listen, role="hosts, trains")
    watch.until(
        lambda cluster: cluster.fewest_replicas >= REPLICAS,
        what=f"{REPLICAS} replicas of every stage",
        still_s=START_STILL_S,
    )
    others = {f"n{number}": ("--join", invite) for number in range(2, NODES + 1)}
    return {"n1": ("--run", str(plan.run_file), *listen), **others}


def _all_serve(cluster: PipelineCluster) -> bool:
    return len(cluster.hosting) == NODES and all(
        snapshot.state == "serving" for snapshot in cluster.hosting
    )


def _finished(cluster: PipelineCluster, steps: int) -> bool:
    return len(cluster.hosting) == NODES and all((s.step or 0) >= steps for s in cluster.hosting)


def _write_seconds(watch: Watch[PipelineCluster]) -> float:
    """Return how long writing a checkpoint took, at the slowest node."""
    statuses = [watch.ask(f"n{number}", "status") for number in range(1, NODES + 1)]
    return max(s["services"]["checkpoints"]["write_seconds"] or 0.0 for s in statuses)


def _resumed_at(folder: Path) -> int | None:
    """Return the step from which the term after the loss of power began."""
    records, _ = merge_journals(_journals(folder).values())
    return next((record.step for record in records if record.epoch == 1), None)


def _journals(folder: Path) -> dict[str, list[Record]]:
    paths = sorted(folder.glob("*/runs/*/records.msgpack"))
    return {str(path): list(read_journal(path)) for path in paths}


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def _summary(figures: Figures, comparison: Comparison) -> str:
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
            f"{comparison.parameters:,} parameters, {figures.seconds:.0f} s on {figures.cores} cores ({figures.processor}).",
            "",
        )
    )
