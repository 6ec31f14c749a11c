"""The run and the baseline that all pipeline scenarios share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from murmura.node.commands.demo.result import Options
from murmura.node.commands.demo.runner import Fault, FiguresT, Outcome, Scenario, Swarm
from murmura.node.commands.demo.scenarios.pipeline.accounts import Accounts, audit, merge_journals
from murmura.node.commands.demo.scenarios.pipeline.cluster import PipelineCluster
from murmura.node.commands.demo.scenarios.pipeline.comparison import Comparison, compare
from murmura.node.commands.demo.scenarios.pipeline.plan import REPLICAS, STAGES, STEPS, make_plan
from murmura.node.commands.demo.screen import Screen
from murmura.node.commands.demo.story import START_STILL_S
from murmura.node.commands.demo.watching import Watch
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import Record
from murmura.swarm.pipeline.recovery.journal import read_journal


@dataclass(frozen=True, slots=True)
class Baseline:
    """The same run in one process, and the swarm's journals audited against it."""

    comparison: Comparison
    accounts: Accounts
    records: Sequence[Record]

    @property
    def steps(self) -> int:
        """The steps that the swarm has committed."""
        return max((record.step for record in self.records), default=0)

    def figures(self) -> dict[str, Any]:
        """Return the metrics that every pipeline scenario has."""
        return {
            "steps": self.steps,
            "final_loss": self.comparison.final_loss,
            "reference_loss": self.comparison.reference_loss,
            "microbatches_expected": self.accounts.expected,
            "microbatches_missing": self.accounts.missing,
            "microbatches_repeated": self.accounts.repeated,
        }


class PipelineScenario(Scenario[PipelineCluster, Baseline, FiguresT]):
    def __init__(self, options: Options, folder: Path, screen: Screen) -> None:
        super().__init__(options, folder, screen)
        self.steps = options.steps or STEPS
        self.plan = make_plan(
            self.run_file, data=options.data, steps=self.steps, dtype=options.dtype
        )

    def swarm(
        self,
        start: Callable[[Watch[PipelineCluster]], object],
        faults: Sequence[Fault[Any]] = (),
        flags: Sequence[str] = (),
    ) -> Swarm[PipelineCluster]:
        return Swarm(
            cluster_type=PipelineCluster,
            # Joining nodes never read a path named by a peer, so each is given the text's location.
            flags=("--data", pipeline_of(self.plan.run).data.pattern, *flags),
            start=start,
            faults=faults,
            is_done=self.is_done,
            exporters=lambda cluster: cluster.hosting[:1],
        )

    def is_done(self, cluster: PipelineCluster) -> bool:
        return all((snapshot.step or 0) >= self.steps for snapshot in cluster.hosting)

    def baseline(self, outcomes: Sequence[Outcome[PipelineCluster]]) -> Baseline:
        comparison = compare(self.run_file, outcomes[0].models[0], self.screen)
        journals = self.journals()
        accounts = audit(journals, stages=STAGES, expected=comparison.trained_on)
        return Baseline(comparison, accounts, merge_journals(journals)[0])

    def journals(self) -> list[list[Record]]:
        paths = sorted(self.folder.glob("*/runs/*/records.msgpack"))
        return [list(read_journal(path)) for path in paths]


def until_staffed(watch: Watch[PipelineCluster]) -> None:
    """Wait until every stage has its replicas."""
    watch.until(
        lambda cluster: cluster.fewest_replicas >= REPLICAS,
        what=f"{REPLICAS} replicas of every stage",
        still_s=START_STILL_S,
    )
