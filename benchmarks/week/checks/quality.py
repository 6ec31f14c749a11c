"""The final model is that of an undisturbed run: exactly in a pipeline, and otherwise nearly as good."""

from __future__ import annotations

import functools
import json
import os
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.week.checks.holdings import routed_experts, run_of
from benchmarks.week.checks.scoring import initial_loss, loss_of
from benchmarks.week.exemptions import Exemption
from benchmarks.week.findings import Findings, Model
from benchmarks.week.group import Group
from murmura.protocols.run import RunSpec
from testkit.world.exports import model_hash
from testkit.world.kinds import KINDS
from testkit.world.world import World, play

GAIN_MIN: Final = 0.5
"""The share of the undisturbed run's fall in loss that a week must reach."""


@dataclass(frozen=True, slots=True)
class Reference:
    initial_loss: float
    model: Model

    def gain_of(self, model: Model) -> float:
        return (self.initial_loss - model.loss) / (self.initial_loss - self.model.loss)


def compare_models(findings: Findings, reference: Reference) -> None:
    for model in findings.models:
        findings.counts["results_exact" if model.must_be_exact else "results_bounded"] += 1
        gain = reference.gain_of(model)
        is_other = model.must_be_exact and model.sha256 != reference.model.sha256
        if is_other or not gain >= GAIN_MIN:
            text = f"{model} has {gain:.0%} of the gain of the undisturbed {reference.model}"
            findings.failures.setdefault("wrong_results", text)


@functools.cache
def reference_of(kind: str) -> Reference:
    """Play a run without any event."""

    async def scenario(world: World) -> Reference:
        group = Group(world, KINDS[kind], "job", random.Random(0))
        await group.start()
        await world.until(lambda: all(node.has_ended_job for node in group.members))
        await record_models(group, run_of(group.owner), group.job_export(group.owner))
        worst = max(group.findings.models, key=lambda model: model.loss)
        reference = Reference(await initial_loss(group), worst)
        assert worst.loss < reference.initial_loss, f"{kind} learns nothing: {reference}"
        return reference

    with open(os.devnull, "wb") as log:
        return play(scenario, log_to=log.fileno())


async def record_models(group: Group, run: RunSpec | None, export: Path | None) -> None:
    """Score the owner's final export of the first run. Authors may have withdrawn all experts."""
    findings = group.findings
    if run is None or export is None or run.name != group.run.name or group.is_revised:
        return
    sha256 = model_hash(export)
    if any(model.sha256 == sha256 for model in findings.models):
        return
    if run.mode == "routed":
        for author, card in routed_experts(group.owner, run).items():
            is_faulty = group.faulty and author == group.faulty.peer_id
            if not findings.excuses({Exemption.FAULTY_AUTHOR: is_faulty}):
                findings.models.append(Model(sha256, await loss_of(group, export, card.name)))
        return
    if findings.excuses({Exemption.MARKED_UNCHECKED: await _marks_faulty_steps(group, export)}):
        return
    is_subtle = group.has_subtle_fault and group.faulty_steps
    exemptions = {Exemption.AMENDED: run.amendment, Exemption.SUBTLE_FAULT: is_subtle}
    must_be_exact = run.mode == "pipeline" and not findings.excuses(exemptions)
    findings.models.append(Model(sha256, await loss_of(group, export), must_be_exact))


async def _marks_faulty_steps(group: Group, export: Path) -> bool:
    """The host's last step may have been repeated without it."""
    if not group.faulty_steps:
        return False
    facts = json.loads(
        await group.owner.output(f"export {group.run.name} {export}-again --last --json")
    )
    marked = {step for first, last in facts["unchecked_steps"] for step in range(first, last + 1)}
    unmarked = group.faulty_steps - marked
    return unmarked != group.faulty_steps and unmarked <= {max(group.faulty_steps)}
