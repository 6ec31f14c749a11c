"""A 32B model's pipeline on three home links: `python -m benchmarks.home_pipeline --json`.

GPUs and links are emulated; docs/results.md describes the method. Needs the extra `huggingface`, two
idle cores and 16 GB of memory. Without --quality, it also needs root, iproute2 and nftables.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import Record, judge, report_and_exit
from benchmarks.home_pipeline import download, model, quality, scenarios
from testkit.processes import homes

AT_LEAST: Final = {"utilization": 0.8, "unequal_efficiency": 0.9}
AT_MOST: Final = {
    "bytes_per_token": 2900,
    "plan_error": 0.2,
    "steps_lost_on_stop": 0,
    "minutes_lost_on_crash": 30,
    "copy_link_share": 0.1,
    "founder_download_share": 0.5,
}
RECORDS: Final = {
    "utilization": Record(0.86, noise=0.04),
    "unequal_efficiency": Record(0.98, noise=0.05),
    "minutes_lost_on_crash": Record(21, noise=4),
    "founder_download_share": Record(0.37, noise=0.01),
}
AUDITS_AT_LEAST: Final = {"audits_completed": model.STAGES}
AUDITS_AT_MOST: Final = {"audit_cost_points": 3}
QUALITY_AT_LEAST: Final = {"gain_ratio_to_exact": 0.97}


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--quality", "of_quality", is_flag=True, help="Compare 4 bits with exact activations instead."
)
@click.option("--audits", "of_audits", is_flag=True, help="Measure the cost of audits instead.")
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    help="For --quality: a directory with GSM8K's train.jsonl and test.jsonl.",
)
@click.option(
    "--model",
    "name",
    default="HuggingFaceTB/SmolLM2-135M-Instruct",
    show_default=True,
    help="For --quality: a Hugging Face Hub name or a directory.",
)
@click.option(
    "--keep", type=click.Path(path_type=Path), help="A new directory for logs and checkpoints."
)
def main(
    *,
    as_json: bool,
    of_quality: bool,
    of_audits: bool,
    data: Path | None,
    name: str,
    keep: Path | None,
) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    if of_quality != (data is not None):
        raise click.UsageError("--quality and --data DIR need each other")
    if of_quality and of_audits:
        raise click.UsageError("pass only one of --quality and --audits")
    started_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="murmura-") as temporary:  # sockets need a short path
        folder = (keep or Path(temporary)).absolute()
        folder.mkdir(exist_ok=True)
        if data is not None:
            found = quality.measure(folder, data, name)
            verdict = judge(found, QUALITY_AT_LEAST, {})
        elif of_audits:
            found = _prepare(folder) | scenarios.audit_cost(folder, steps=3)
            verdict = judge(found, AUDITS_AT_LEAST, AUDITS_AT_MOST)
        else:
            found = _prepare(folder) | _measure(folder)
            verdict = judge(found, AT_LEAST, AT_MOST, RECORDS)
    report_and_exit(found, verdict, started_s)


def _prepare(folder: Path) -> dict[str, Any]:
    """Write the inputs, and say what is emulated."""
    if problem := homes.missing():
        raise click.ClickException(f"the home links cannot be emulated: {problem}")
    model.write_inputs(folder)
    return {"gpu": "emulated", "links": "emulated"}


def _measure(folder: Path) -> dict[str, Any]:
    return {
        **scenarios.founder_leaves(folder / "small"),
        **download.measure(folder / "download"),
        **scenarios.equal_machines(folder, steps=4),
        **scenarios.unequal_machines(folder, steps=2),
    }


if __name__ == "__main__":
    main()
