"""How long people wait for each command: `python -m benchmarks.waits --json --data DIR`.

docs/results.md describes the method. Needs Linux, two idle cores and the extra `huggingface`.
"""

from __future__ import annotations

import csv
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import Record, judge, report_and_exit
from benchmarks.job.tuning import MODEL
from benchmarks.real_models.models import model_folder
from benchmarks.tasks.rows import write_rows
from benchmarks.waits import example
from benchmarks.waits.commands import Job

AT_LEAST: Final = {"example_speedup": 2.0}
AT_MOST: Final = {"worst_wait_ratio": 1.5, "example_disk_gb": 2.5}
RECORDS: Final = {"worst_wait_ratio": Record(2.8, noise=0.55)}
_PARTS: Final = ("small", "large", "example")
_LARGE_MODEL: Final = "HuggingFaceTB/SmolLM2-360M-Instruct"
_FAQ: Final = Path(__file__).parents[2] / "examples/faq.csv"


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--data",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="A directory with GSM8K's train.jsonl, for the large job.",
)
@click.option("--only", type=click.Choice(_PARTS), multiple=True, help="Run only these parts.")
def main(*, as_json: bool, data: Path | None, only: tuple[str, ...]) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    parts = only or tuple(part for part in _PARTS if data or part != "large")
    if "large" in parts and data is None:
        raise click.UsageError("the large job needs --data")
    started_s = time.monotonic()
    found: dict[str, Any] = {}
    waits: dict[str, dict[str, float]] = {}
    for part in parts:
        with tempfile.TemporaryDirectory(prefix="murmura-") as name:  # sockets need a short path
            folder = Path(name)
            if part == "example":
                found |= example.figures(folder, model_folder(MODEL))
                continue
            job = _large(folder, data) if data and part == "large" else _small(folder)
            for wait in job.waits():
                figures = {"seconds": wait.seconds, "floor": wait.floor_s, "ratio": wait.ratio}
                waits[f"{part} {wait.name}"] = {key: round(v, 2) for key, v in figures.items()}
                if not as_json:
                    click.echo(f"{part} {wait.name}: {waits[f'{part} {wait.name}']}", err=True)
    if waits:
        worst = max(waits, key=lambda name: waits[name]["ratio"])
        found |= {"worst_wait_ratio": waits[worst]["ratio"], "worst_wait": worst, "waits": waits}
    report_and_exit(found, judge(found, AT_LEAST, AT_MOST, RECORDS), started_s)


def _small(folder: Path) -> Job:
    with _FAQ.open(encoding="utf-8", newline="") as file:
        rows = write_rows(folder / "faq.jsonl", csv.DictReader(file))
    return Job(folder, model_folder(MODEL), rows, loop_steps=200)


def _large(folder: Path, data: Path) -> Job:
    return Job(folder, model_folder(_LARGE_MODEL), data.absolute() / "train.jsonl", loop_steps=3000)


if __name__ == "__main__":
    main()
