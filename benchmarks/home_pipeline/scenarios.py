"""The runs that are measured: equal machines, unequal ones, and a host that leaves for good."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.home_pipeline import model
from benchmarks.home_pipeline.model import CONTEXT, LAYERS, STAGES, UPLOAD_MBIT_S
from benchmarks.home_pipeline.team import Reading, open_team, wait
from benchmarks.loopback import Members, run_command
from murmura.node.machine.control.local import LocalNode
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.pipeline.copies.compression import compress
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.pipeline.recovery.journal import JOURNAL, read_journal

_TFLOPS: Final = 20.0
_EQUAL: Final = (_TFLOPS,) * STAGES
_UNEQUAL: Final = (30.0, 15.0, 15.0)
"""The same total, so that the links are as busy as with equal machines."""


def equal_machines(folder: Path, steps: int) -> dict[str, Any]:
    """Measure whole steps after the first, which also validates."""
    run_file = model.write_run(folder, "equal")
    pipeline = pipeline_of(read_run_file(run_file))
    with open_team(run_file, _EQUAL) as team:
        first, second, *_, last = (team.next_step() for _ in range(steps + 1))
    step_s = (last.at_s - first.at_s) / (last.step - first.step)
    samples = pipeline.microbatches * pipeline.sequences
    planned = model.planned_samples_per_second(run_file, _TFLOPS)
    sent_bytes = last.wire_bytes - first.wire_bytes - sum(_copy_bytes(first, last))
    crossings = (last.step - first.step) * samples * CONTEXT * 2 * (STAGES - 1)
    return {
        "utilization": _utilization(run_file, first, last),
        "bytes_per_token": round(sent_bytes / crossings),
        "plan_error": abs(planned * step_s / samples - 1),
        **copy_figures(first, second, last, _compressed_share()),
        "step_seconds": step_s,
        "activations": pipeline.activations,
        "microbatches": pipeline.microbatches,
        "layers": pipeline.layers,
    }


def _utilization(run_file: Path, first: Reading, last: Reading) -> float:
    samples = (last.step - first.step) * read_run_file(run_file).training.batch
    busy_s = samples * model.stage_seconds(LAYERS, is_last=True, tflops=sum(_EQUAL))
    return busy_s / (last.at_s - first.at_s)


def audit_cost(folder: Path, steps: int) -> dict[str, Any]:
    """Train with and without audits. With small adapters, a round of copies and its audit take two steps."""
    audited = model.write_run(folder, "audited", "--lora", "1")
    unaudited = folder / "unaudited.toml"
    unaudited.write_text(audited.read_text().replace("audits = true", "audits = false"))
    found: dict[str, Any] = {}
    for run_file in unaudited, audited:
        with open_team(run_file, _EQUAL) as team:
            first, *_, last = (team.next_step() for _ in range(steps + 1))
        found[f"utilization_{run_file.stem}"] = _utilization(run_file, first, last)
    return found | {
        "audit_cost_points": 100 * (found["utilization_unaudited"] - found["utilization_audited"]),
        "audits_completed": sum(status["audits_passed"] for status in last.sections),
    }


def copy_figures(
    first: Reading, second: Reading, last: Reading, sent_share: float = 1.0
) -> dict[str, float]:
    """Extrapolate the round that began at `first`, at the rate since `second`.

    A complete copy is oldest just before the next is complete: two rounds and a step later. A round
    that is audited starts with a state that is one step old.

    Args:
      sent_share: What compression leaves of a copy.
    """
    rates = [max(1, sent) / (last.at_s - second.at_s) for sent in _copy_bytes(second, last)]
    remaining_s = max(
        (
            sent_share * status["copy_size_bytes"] * status["copy_recipients"]
            - status["copy_sent_bytes"]
        )
        / rate
        for status, rate in zip(last.sections, rates, strict=True)
    )
    seconds = last.at_s - first.at_s
    return {
        "minutes_lost_on_crash": 2
        * (seconds + remaining_s + seconds / (last.step - first.step))
        / 60,
        "copy_link_share": max(rates) / (UPLOAD_MBIT_S * 1e6 / 8),
        "copy_megabytes": sum(status["copy_size_bytes"] for status in last.sections) / 1e6,
    }


def _compressed_share() -> float:
    """Measure it on Gaussian values, because adapters compress better after only one step."""
    values = torch.randn(100_000, generator=torch.Generator().manual_seed(0)).mul(0.02).bfloat16()
    return sum(map(len, compress(values.view(torch.uint8).numpy().tobytes()))) / values.nbytes


def _copy_bytes(first: Reading, last: Reading) -> list[int]:
    pairs = zip(first.sections, last.sections, strict=True)
    return [after["copy_sent_bytes"] - before["copy_sent_bytes"] for before, after in pairs]


def unequal_machines(folder: Path, steps: int) -> dict[str, Any]:
    """Start with even stages, and recut after one step. Small adapters keep the recut short."""
    run_file = model.write_run(folder, "unequal", "--lora", "1")
    pipeline = pipeline_of(read_run_file(run_file))
    with open_team(run_file, _UNEQUAL) as team:
        owner = team.nodes[0]
        wait(owner, lambda status: status.get("recut"))
        run_command(owner, "amend", "--recut")
        wait(owner, lambda status: status.get("synced") and _layers(status) != pipeline.layers)
        first, *_, last = (team.next_step() for _ in range(steps + 1))
    step_s = (last.at_s - first.at_s) / (last.step - first.step)
    return {
        "unequal_efficiency": model.best_step_seconds(_UNEQUAL, pipeline.microbatches) / step_s,
        "unequal_step_seconds": step_s,
        "unequal_layers": _layers(last.sections[0]),
    }


def _layers(status: dict[str, Any]) -> tuple[int, ...]:
    return tuple(stage["layers"] for stage in status["stages"])


def founder_leaves(folder: Path) -> dict[str, int]:
    """A small model really trains on loopback. A replacement starts after the founder has gone."""
    model.write_inputs(folder, width=64, layers=STAGES)
    run_file = model.write_run(folder, "leave", "--lora", "4", "--context", "64")
    with ExitStack() as stack:
        members = Members(stack, run_file, "--model", str(folder / "model"))
        founder, witness, _ = (members.start() for _ in range(STAGES))
        wait(witness, lambda status: status["step"] >= 5)
        run_command(founder, "leave")
        left_at = wait(witness, bool)["step"]
        members.start()
        wait(witness, lambda status: status["step"] > left_at + 3)
    return {"steps_lost_on_stop": _repeated_steps(witness)}


def _repeated_steps(node: LocalNode) -> int:
    """Count the steps that the node saw committed more than once, also in abandoned histories."""
    journals = node.log.parent.rglob(f"{JOURNAL}*")
    records = {(r.epoch, r.step) for path in journals for r in read_journal(path) if r.commits_step}
    assert records
    return len(records) - len({step for _, step in records})
