"""`murmura demo --attackers 1`: the leader detects one Byzantine node of seven; the rest continue."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import ClassVar, Final

from murmura.node.demo import result
from murmura.node.demo.result import Options, Result
from murmura.node.demo.scenarios.pipeline.accounts import audit, merge_journals
from murmura.node.demo.scenarios.pipeline.cluster import PipelineCluster, view
from murmura.node.demo.scenarios.pipeline.comparison import Comparison, compare
from murmura.node.demo.scenarios.pipeline.figures import DECIMALS, SECONDS_MAX
from murmura.node.demo.scenarios.pipeline.plan import REPLICAS, STAGES, STEPS, Plan, make_plan
from murmura.node.demo.screen import Screen
from murmura.node.demo.story import NODE_FLAGS, START_STILL_S, start_nodes
from murmura.node.demo.watching import Watch
from murmura.node.host.limits import processor
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.pipeline.recovery.journal import read_journal
from murmura.swarm.system.readings import process_age_s

NODES: Final = STAGES * REPLICAS + 1
LOSS_RATIO_MAX: Final = 1.05
"""Allows for relearning what was trained on corrupted values."""
_STAGE: Final = 1
_ATTACKER: Final = (sys.executable, "-P", "-m", "murmura.node.demo.scenarios.pipeline.attacker")
_EXPORT_S: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures(result.Figures):
    """The demo's metrics. Losses are validation losses in nats per byte."""

    DECIMALS: ClassVar[Mapping[str, int]] = DECIMALS
    DERIVED: ClassVar[tuple[str, ...]] = ("loss_ratio_to_clean",)

    nodes: int
    attackers: int
    attackers_removed: int
    honest_removed: int
    steps: int
    steps_with_attackers: int
    initial_loss: float
    final_loss: float
    reference_loss: float
    """For a single process on the same batches."""
    microbatches_expected: int
    microbatches_missing: int
    microbatches_repeated: int

    @property
    def loss_ratio_to_clean(self) -> float:
        return self.final_loss / self.reference_loss


def run(options: Options, folder: Path, screen: Screen, *, model: Path) -> Result:
    """Run the scenario. Raises NodeError when it could not finish."""
    plan = make_plan(
        folder / "run.toml", data=options.data, steps=options.steps or STEPS, dtype=options.dtype
    )
    attacker, failures = _train(plan, folder, model, screen)
    screen.say("comparing: the same model on the same batches, in one process")
    comparison = compare(
        plan.run_file,
        model,
        folder / "reference.log",
        on_step=lambda step, loss: screen.progress(f"one process: step {step}, loss {loss:.3f}"),
    )
    journals = [list(read_journal(path)) for path in folder.glob("*/runs/*/records.msgpack")]
    accounts = audit(journals, stages=STAGES, expected=comparison.trained_on)
    records, _ = merge_journals(journals)
    removed = {
        member.peer
        for before, record in pairwise(records)
        for member in before.members
        if member.peer not in record.view and member.peer not in record.let_go
    }
    figures = Figures(
        nodes=NODES,
        attackers=1,
        attackers_removed=len(removed & {attacker}),
        honest_removed=len(removed - {attacker}),
        steps=max((record.step for record in records), default=0),
        steps_with_attackers=len({r.step for r in records if attacker in r.view and r.step}),
        initial_loss=comparison.initial_loss,
        final_loss=comparison.final_loss,
        reference_loss=comparison.reference_loss,
        microbatches_expected=accounts.expected,
        microbatches_missing=accounts.missing,
        microbatches_repeated=accounts.repeated,
        seconds=process_age_s(),
        **processor(),
    )
    broken = broken_bounds(figures, shortened=options.steps is not None)
    return Result(
        figures=figures.to_json(),
        summary=_summary(figures, comparison),
        broken=(*failures, *accounts.problems, *broken),
    )


def _train(plan: Plan, folder: Path, model: Path, screen: Screen) -> tuple[PeerID, list[str]]:
    """Train to the last step, and return the attacker and any shutdown failures."""
    pipeline = pipeline_of(plan.run)
    flags = (*NODE_FLAGS, "--data", pipeline.data.pattern)
    with Watch(folder, screen, view(pipeline.steps), flags) as watch:
        screen.say(f"start: {NODES - 1} honest nodes, and a Byzantine one")
        invite = start_nodes(watch, plan.run_file, NODES - 1, role="hosts, trains")
        wish = ("--stage", str(_STAGE))
        watch.start("a1", "--join", invite, *wish, role="Byzantine", command=_ATTACKER)
        watch.until(
            lambda cluster: cluster.find("a1").hosting,
            what="the Byzantine node",
            still_s=START_STILL_S,
        )
        attacker = PeerID.from_text(watch.look().find("a1").peer_id)

        def finished(cluster: PipelineCluster) -> bool:
            honest = [snapshot for snapshot in cluster.hosting if snapshot.name != "a1"]
            return all((snapshot.step or 0) >= pipeline.steps for snapshot in honest)

        watch.until(finished, what="the last step")
        watch.ask("n1", "export", timeout_s=_EXPORT_S, path=str(model))
        return attacker, watch.leave()


def broken_bounds(figures: Figures, *, shortened: bool) -> Iterator[str]:
    """Yield a message for each violated bound."""
    if figures.honest_removed:
        yield f"{figures.honest_removed} honest nodes were evicted"
    if figures.microbatches_missing or figures.microbatches_repeated:
        yield (
            f"{figures.microbatches_missing} of {figures.microbatches_expected} microbatches were not counted, "
            f"and {figures.microbatches_repeated} again"
        )
    if shortened:
        return
    if figures.attackers_removed < figures.attackers:
        yield "the faulty node was not detected"
    if not figures.loss_ratio_to_clean <= LOSS_RATIO_MAX:
        yield (
            f"the validation loss is {figures.loss_ratio_to_clean:.3f} times that of one process; at most {LOSS_RATIO_MAX:g} is allowed"
        )
    yield from figures.slow(SECONDS_MAX)


def _summary(figures: Figures, comparison: Comparison) -> str:
    return "\n".join(
        (
            "",
            f"{'':<38}{'swarm':>14}{'one process':>14}",
            f"{'validation loss after':<38}{figures.final_loss:>14.6f}{figures.reference_loss:>14.6f}",
            "",
            f"One of {figures.nodes} nodes was Byzantine. It was {'evicted from' if figures.attackers_removed else 'never detected in'}"
            f" the run; in {figures.steps_with_attackers} of {figures.steps} steps it was a member.",
            f"Of {figures.microbatches_expected:,} microbatches {figures.microbatches_missing} are missing and "
            f"{figures.microbatches_repeated} were counted again.",
            f"{comparison.parameters:,} parameters, {figures.seconds:.0f} s on {figures.cores} cores ({figures.processor}).",
            "",
        )
    )
