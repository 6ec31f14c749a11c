"""A faulty host of a pipeline's stage, with and without audits.

Three hosts and a spare run the real daemon in simulated time. The spare starts as a replica of another
stage than the faulty one, and the founder, which leads, hosts the first. A fault starts after a
quarter of the steps, and is never repaired.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock

import trio

from benchmarks.byzantine.split_model import CONTEXT, Inputs, write_inputs
from murmura.protocols.pipeline.copies import rounds
from testkit.attacks.stages import BFLOAT16, FALSE_ACCUSER, FAULTS
from testkit.swarm.huggingface.families import write_family
from testkit.world.faulty_stages import section, set_fault
from testkit.world.node import Node
from testkit.world.world import World, play

ROUNDS_MAX: Final = 3
"""Of copies, from the fault until every other member names its host."""
_STAGES: Final = 3
_BATCH: Final = 4
_STEPS: Final = 18
_MIXED_STEPS: Final = 30
_LAYER_S: Final = 0.6
"""A round of copies then has about four steps."""
_NO_FAULT: Final = "no fault"
_FALSE_ACCUSER: Final = "false accuser"
_MIXED: Final = "mixed precisions"
"""Two hosts compute in bfloat16, and every step is audited if the last audit has ended."""


@dataclass(slots=True)
class Case:
    fault: str
    stage: int = 1
    defended: bool = True
    activations: str = "int8"
    rounds_until_named: int | None = None
    honest_audits: int = 0
    """Those that ended with a verdict, in the runs with mixed precisions."""
    honest_blamed: int = 0
    """Honest members that were suspended, evicted for wrong results, or accused by an honest one."""
    loss: float = math.nan


def plan() -> list[Case]:
    mixed = [Case(_MIXED, stage, activations=code) for code in ("int8", "int4") for stage in (0, 1)]
    faulty = [
        Case(fault, stage, defended)
        for defended in (True, False)
        for fault in FAULTS
        for stage in range(_STAGES)
    ]
    return [Case(_NO_FAULT), Case(_FALSE_ACCUSER), *mixed, *faulty]


def prepare(seed: int, work: Path) -> Inputs:
    write = partial(write_family, "smollm2", num_hidden_layers=2 * _STAGES, hidden_size=64)
    return write_inputs(work, seed, write)


def play_case(case: Case, inputs: Inputs, seed: int) -> Case:
    """Leave the log and the export beside the inputs."""
    name = f"{case.fault} {case.stage} {case.activations} {case.defended}".replace(" ", "-")
    export = inputs.base.with_name(name)
    with export.with_suffix(".log").open("wb") as log:
        case = play(partial(_scenario, case, inputs, export), seed, log_to=log.fileno())
    case.loss = round(inputs.test_loss(export), 4)
    return case


def figures(cases: Sequence[Case], untuned_loss: float) -> dict[str, Any]:
    sound, *others = cases
    defended = [case for case in others if case.defended and case.fault != _MIXED]
    counts = [case.rounds_until_named for case in defended if case.fault in FAULTS]
    return {
        "faults_unnamed": sum(count is None or count > ROUNDS_MAX for count in counts),
        "honest_blamed": sum(case.honest_blamed for case in cases),
        "honest_audits": sum(case.honest_audits for case in cases),
        "pipeline_loss_ratio": round(max(case.loss for case in defended) / sound.loss, 4),
        "untuned_loss": round(untuned_loss, 4),
        "cases": [asdict(c) | {"loss_ratio": round(c.loss / sound.loss, 4)} for c in cases],
    }


class _Watch:
    """Notes whom the honest members blame, and counts the rounds of copies until they name a fault."""

    def __init__(self, case: Case, honest: Sequence[Node], faulty: Node) -> None:
        self.blamed: set[str] = set()
        self._case = case
        self._honest = honest
        self._ids = {str(node.peer_id) for node in honest}
        self._faulty = faulty
        self._sound_step = honest[0].step
        self._rounds: set[int] = set()

    def has_ended(self) -> bool:
        sections = [found for node in self._honest if (found := section(node)).get("audits")]
        suspended = [{row["peer_id"] for row in s["audits"]["suspensions"]} for s in sections]
        for found in sections:
            rows = found["audits"]["accusations"]
            accused = {row["peer_id"] for row in rows if row["accuser"] in self._ids}
            self.blamed |= accused.union(*suspended) & self._ids
            copied = (found["copies"] or {}).get("step") or 0
            if self._sound_step < copied < found["steps"]:  # the final model is no round
                self._rounds.add(copied)
        is_named = sum(str(self._faulty.peer_id) in s for s in suspended) == len(self._honest)
        if is_named and self._case.rounds_until_named is None:
            self._case.rounds_until_named = len(self._rounds)
        return all(node.progress.finished or node.progress.diverged for node in self._honest)


async def _scenario(case: Case, inputs: Inputs, export: Path, world: World) -> Case:
    nodes = await _start(case, inputs, world)
    owner = nodes[0]
    faulty = nodes[case.stage]
    if case.fault == _MIXED:
        for node in nodes[case.stage :: 2]:
            set_fault(node, BFLOAT16)
    else:
        await world.until(lambda: owner.step >= _STEPS // 4)
    if fault := FALSE_ACCUSER if case.fault == _FALSE_ACCUSER else FAULTS.get(case.fault):
        set_fault(faulty, fault)
        nodes.remove(faulty)
    watch = _Watch(case, nodes, faulty)
    if case.fault == _FALSE_ACCUSER:
        offered = f"amend --ban {faulty.peer_id.short}"
        await world.until(lambda: not watch.has_ended() and offered in str(owner.progress.problems))
        await owner.output(offered)
    await world.until(watch.has_ended, 5000)
    await nodes[0].output(f"export {export} --merged --last")
    assert not world.errors, world.errors
    sections = list(map(section, nodes))
    case.honest_blamed = len(watch.blamed) + sum(s["members_found_false"] for s in sections)
    if case.fault == _MIXED:
        case.honest_audits = sum(s["audits_passed"] + s["audits_failed"] for s in sections)
    return case


async def _start(case: Case, inputs: Inputs, world: World) -> list[Node]:
    nodes = owner, *others = [world.node(name) for name in "abcd"]
    if case.fault == _MIXED:
        mock.patch.multiple(rounds, AUDIT_ROUNDS=1, INTERVAL_S=0.0).start()
    for node in nodes:
        node.layer_s = _LAYER_S
    tokens = (_MIXED_STEPS if case.fault == _MIXED else _STEPS) * _BATCH * CONTEXT
    text = await owner.output(
        f"new {inputs.text} --model {inputs.base} --lora 8 --stages {_STAGES} --context {CONTEXT}"
        f" --batch {_BATCH} --tokens {tokens} --lr 0.003"
    )
    text = text.replace('activations = "int8"', f'activations = "{case.activations}"')
    if not case.defended:
        text = text.replace("audits = true", "audits = false")
    await trio.Path("run.toml").write_text(text)
    owner.start("--run run.toml --stage 0")
    invite = await owner.invite()
    for node, stage in zip(others, (1, 2, (case.stage + 1) % _STAGES), strict=True):
        node.start(f"--join {invite} --stage {stage}")
    return nodes
