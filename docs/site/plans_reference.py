"""Generates an extract of the table of plans that the tests check."""

from __future__ import annotations

from collections.abc import Iterator

from murmura.node.stored.forecast.streaming import must_stream
from murmura.protocols.shown import counted
from testkit.catalogue.plans import JOBS, MACHINES, Planned, cell

_INTRODUCTION = """\
`make reference` generates this page from the plans that the tests check. It shows what \
`murmura train` chooses without further options. **The times are \
estimates, and no GPU was measured.** Expect an error of a factor of two, and much longer times for \
mixtures on GPUs. `murmura plan` [measures your machine](../performance.md).

The CPU has 8 cores and 16 GB. The hosts of the T4, the RTX 3060 and the RTX 4090 have 12, 32 and \
64 GB. The group has `--members 4 --upload 20Mbit`, or more members if the model needs them. A split model needs one such machine per stage, \
on the same links. LoRA has rank 16, and QLoRA adds 4-bit base weights. A [streamed](../performance.md#models-that-exceed-the-card) \
model keeps frozen layers in host memory, or on the disk of a machine without a GPU. Downloads \
are not in the times, but they count in the choice between streaming and stages."""


def page() -> Iterator[str]:
    yield "# Typical plans"
    yield _INTRODUCTION
    rows = [("Job", "Tokens per row", *MACHINES), ("---", "--:", *["---"] * len(MACHINES))]
    for name, job in JOBS.items():
        rows.append((name, f"{job.row_tokens:,}", *(_text(cell(name, each)) for each in MACHINES)))
    yield "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _text(plan: Planned) -> str:
    trained = "All weights"
    if plan.model.lora:
        trained = {4: "QLoRA", 8: "8-bit LoRA"}.get(plan.model.base_bits, "LoRA")
    if plan.run.mode == "pipeline":
        trained += f" in {plan.machines} stages"
    if must_stream(plan.run, plan.hardware.memory):
        trained = f"Streamed {trained}"
    passes = round(plan.passes, 1)
    return f"{trained}, {passes:g} {'pass' if passes == 1 else 'passes'}, {_rough(plan.seconds)}"


def _rough(seconds: float) -> str:
    if seconds < 2 * 3600:
        return f"{seconds / 60:.0f} min"
    if seconds < 2 * 86400:
        return f"{seconds / 3600:.0f} h"
    return counted(round(seconds / 86400), "day")
