"""`murmura demo --attackers 1`: the leader detects one Byzantine node of seven; the rest continue."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import ClassVar, Final

from murmura.node.commands.demo import result
from murmura.node.commands.demo.runner import Outcome, Swarm, run_scenario
from murmura.node.commands.demo.scenarios.pipeline.base import Baseline, PipelineScenario
from murmura.node.commands.demo.scenarios.pipeline.cluster import PipelineCluster
from murmura.node.commands.demo.scenarios.pipeline.comparison import Comparison
from murmura.node.commands.demo.scenarios.pipeline.figures import DECIMALS, SECONDS_MAX
from murmura.node.commands.demo.scenarios.pipeline.plan import REPLICAS, STAGES
from murmura.node.commands.demo.story import START_STILL_S, start_nodes
from murmura.node.commands.demo.watching import Watch
from murmura.protocols.ids import PeerID

NODES: Final = STAGES * REPLICAS + 1
LOSS_RATIO_MAX: Final = 1.05
"""Allows for relearning what was trained on corrupted values."""
_STAGE: Final = 1
_ATTACKER: Final = (
    sys.executable,
    "-P",
    "-m",
    "murmura.node.commands.demo.scenarios.pipeline.attacker",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class AttackedPipelineFigures(result.DemoFigures):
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


class AttackDemo(PipelineScenario[AttackedPipelineFigures]):
    def swarms(self) -> Iterator[Swarm[PipelineCluster]]:
        yield self.swarm(self._start)

    def _start(self, watch: Watch[PipelineCluster]) -> None:
        self.screen.say(f"start: {NODES - 1} honest nodes, and then a Byzantine one")
        # With free placement, the attacker's stage could get one honest replica, and so no majority.
        invite = start_nodes(watch, self.run_file, 1, "--stage", "0")
        for index in range(1, NODES - 1):
            stage = str(index % STAGES)
            watch.start(f"n{index + 1}", "--join", invite, "--stage", stage)
        # Before a stage has its replicas, the leader would fill it from the attacker's stage.
        watch.until(
            lambda cluster: cluster.fewest_replicas >= REPLICAS,
            what="the honest nodes",
            still_s=START_STILL_S,
        )
        wish = ("--stage", str(_STAGE))
        watch.start("a1", "--join", invite, *wish, role="Byzantine", command=_ATTACKER)
        watch.until(
            lambda cluster: cluster.find("a1").hosting,
            what="the Byzantine node",
            still_s=START_STILL_S,
        )

    def is_done(self, cluster: PipelineCluster) -> bool:
        return super().is_done(PipelineCluster([each for each in cluster.up if each.name != "a1"]))

    def figures(
        self, outcomes: Sequence[Outcome[PipelineCluster]], baseline: Baseline
    ) -> AttackedPipelineFigures:
        attacker = PeerID.from_text(outcomes[0].cluster.find("a1").peer_id)
        records = baseline.records
        removed = {
            member.peer
            for before, record in pairwise(records)
            for member in before.members
            if member.peer not in record.view and member.peer not in record.let_go
        }
        return AttackedPipelineFigures(
            nodes=NODES,
            attackers=1,
            attackers_removed=len(removed & {attacker}),
            honest_removed=len(removed - {attacker}),
            steps_with_attackers=len({r.step for r in records if attacker in r.view and r.step}),
            initial_loss=baseline.comparison.initial_loss,
            **baseline.figures(),
        )

    def broken_bounds(self, figures: AttackedPipelineFigures, baseline: Baseline) -> Iterator[str]:
        yield from baseline.accounts.problems
        yield from broken_bounds(figures, shortened=self.shortened)

    def summary(self, figures: AttackedPipelineFigures, baseline: Baseline) -> str:
        return _summary(figures, baseline.comparison)


def broken_bounds(figures: AttackedPipelineFigures, *, shortened: bool) -> Iterator[str]:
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


def _summary(figures: AttackedPipelineFigures, comparison: Comparison) -> str:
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
            f"{comparison.parameters:,} parameters, {figures.timing}.",
            "",
        )
    )


run = partial(run_scenario, AttackDemo)
