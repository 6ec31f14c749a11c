"""A faulty expert host in a `moe` run, with and without the checks.

Three members and a spare that only hosts run the real daemon in simulated time. Two of them compute
their experts in bfloat16, and all rows travel in int8. A fault starts after a quarter of the steps,
and is never repaired.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock

import torch
import transformers
import trio

from benchmarks.byzantine.split_model import CONTEXT, Inputs, write_inputs
from murmura.moe.calls.samples import Samples
from murmura.moe.checks.spot_check import SpotChecker
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.checks.standing import Standing, Verdict
from testkit.attacks.experts import BFLOAT16, FAULTS, accuse_falsely, inject
from testkit.swarm.export.gguf.exports import write_mixture
from testkit.world.node import Node
from testkit.world.processes import CURRENT
from testkit.world.world import World, play

LOSS_RATIO_MAX: Final = 1.05
ROUNDS_MAX: Final = 3
"""Of backups, until every honest member names the faulty host."""
_NO_FAULT: Final = "no fault"
_FALSE_ACCUSER: Final = "false accuser"
_OPTIONS: Final = f"--mode moe --members 3 --context {CONTEXT} --batch 12 --tokens 24k --lr 0.003"
_LAYER_S: Final = 0.25
"""A round of backups then has about five steps."""


@dataclass(slots=True)
class _Case:
    fault: str
    defended: bool
    rounds_until_named: float | None = None
    experts_before: int = 0
    experts_after: int = 0
    """Of the faulty member."""
    honest_audits: int = 0
    """Checks of an honest host by an honest member."""
    honest_audits_failed: int = 0
    honest_blamed: int = 0
    """Honest members that another honest one has ever listed as a suspect."""
    accusations_by_faulty: int = 0
    loss: float = math.nan


def measure(seed: int, work: Path) -> dict[str, object]:
    """Play all cases, and leave their logs and exports in `work`."""
    torch.set_num_threads(1)  # the simulations are forked
    transformers.logging.disable_progress_bar()
    write = partial(write_mixture, num_hidden_layers=2, num_experts=6)
    inputs = write_inputs(work.absolute(), seed, write)
    plan = [_Case(_NO_FAULT, defended=True), _Case(_FALSE_ACCUSER, defended=True)]
    plan += [_Case(fault, defended) for fault in FAULTS for defended in (True, False)]
    cases = [_play(case, inputs, seed) for case in plan]
    clean, accuser, *_ = cases
    assert accuser.accusations_by_faulty, "the false accuser has accused no host"
    assert all(case.defended or not case.honest_audits for case in cases), "a control has checks"
    defended = [case for case in cases if case.defended]
    rounds = [case.rounds_until_named for case in defended if case.fault in FAULTS]
    return {
        "faults_unnamed": sum(count is None or count > ROUNDS_MAX for count in rounds),
        "honest_blamed": sum(case.honest_blamed for case in defended),
        "honest_audits": sum(case.honest_audits for case in defended),
        "honest_audits_failed": sum(case.honest_audits_failed for case in defended),
        "moe_loss_ratio": round(max(case.loss for case in defended[1:]) / clean.loss, 4),
        "untuned_loss": round(inputs.test_loss(inputs.base), 4),
        "cases": [asdict(c) | {"loss_ratio": round(c.loss / clean.loss, 4)} for c in cases],
    }


def _play(case: _Case, inputs: Inputs, seed: int) -> _Case:
    name = f"{case.fault} {'defended' if case.defended else 'undefended'}".replace(" ", "-")
    export = inputs.base.with_name(name)
    with export.with_suffix(".log").open("wb") as log:
        case = play(partial(_scenario, case, inputs, export), seed, log_to=log.fileno())
    case.loss = round(inputs.test_loss(export), 4)
    return case


async def _scenario(case: _Case, inputs: Inputs, export: Path, world: World) -> _Case:
    """Runs in a process of its own, so its patches need no undoing."""
    if not case.defended:
        mock.patch.object(SpotChecker, "_may_check", return_value=False).start()
        mock.patch.object(Samples, "admits_gradient", return_value=True).start()
    nodes = owner, faulty, third, _ = await _start(world, inputs)
    honest = [node for node in nodes if node is not faulty or case.fault == _NO_FAULT]
    verdicts = _count_verdicts(honest)
    await world.until(lambda: owner.step >= (owner.progress.steps or math.inf) / 4)
    case.experts_before = _section(faulty)["experts_hosted"]
    if case.fault in FAULTS:
        inject(faulty.mode._peer.server, FAULTS[case.fault])
    elif case.fault == _FALSE_ACCUSER:
        accuse_falsely(faulty.mode._placing)
    began_s = trio.current_time()
    suspects = set[str]()

    def has_finished() -> bool:
        rows = [row for node in honest for row in node.mode.detail()["suspects"]]
        suspects.update(row["peer_id"] for row in rows)
        named = sum(row["peer_id"] == str(faulty.peer_id) and "effect" in row for row in rows)
        if named == len(honest) and case.rounds_until_named is None:
            round_s = owner.mode._spec.snapshot_every_s
            case.rounds_until_named = round((trio.current_time() - began_s) / round_s, 2)
        return bool(owner.progress.finished and third.progress.finished)

    await world.until(has_finished)
    await owner.output(f"export {export}")
    assert not world.errors, world.errors
    case.experts_after = _section(faulty)["experts_hosted"]
    case.accusations_by_faulty = _section(faulty)["hosts_found_false"]
    case.honest_blamed = sum(str(node.peer_id) in suspects for node in honest)
    case.honest_audits = verdicts.total()
    case.honest_audits_failed = verdicts[Verdict.WRONG]
    return case


async def _start(world: World, inputs: Inputs) -> list[Node]:
    nodes = owner, second, third, spare = [world.node(name) for name in "abcd"]
    for node, speed in zip(nodes, (1.0, 1.2, 0.8, 1.0), strict=True):
        node.layer_s = _LAYER_S / speed
    run_file = await owner.output(f"new {inputs.text} --model {inputs.base} {_OPTIONS}")
    await trio.Path("run.toml").write_text(run_file)
    owner.start("--run run.toml")
    join = f"--join {await owner.invite()}"
    second.start(join)
    third.start(join)
    spare.start(f"{join} --no-train")
    await world.until(lambda: all("suspects" in _section(node) for node in nodes))
    for node in (third, spare):
        inject(node.mode._peer.server, BFLOAT16)
    return nodes


def _count_verdicts(honest: list[Node]) -> Counter[Verdict]:
    verdicts = Counter[Verdict]()
    peers = {node.name: node.peer_id for node in honest}
    record = Standing.record

    def counting(standing: Standing, host: PeerID, verdict: Verdict, now_s: float) -> bool:
        process = CURRENT.get()
        if process and process.name in peers and host in peers.values():
            verdicts[verdict] += 1
        return record(standing, host, verdict, now_s)

    mock.patch.object(Standing, "record", counting).start()
    return verdicts


def _section(node: Node) -> Any:
    return node.status().get("services", {}).get("moe", {})
