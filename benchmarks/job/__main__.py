"""Whole jobs with default settings: `python -m benchmarks.job --json --data DIR`.

docs/results.md describes the method. Needs Linux, two idle cores, TRL and the extra `huggingface`.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import Record, judge, report_and_exit
from benchmarks.finetune.data import copy_rows
from benchmarks.job import mixture, tuning

AT_LEAST: Final = {
    "job_speed_to_trl": 1.0,
    "pair_speed_to_trl": 1.6,
    "stages_speed_to_trl": 1.2,
    "pair_to_one": 1.4,
    "stages_to_one": 1.1,
    "gain_ratio_to_trl": 0.95,
}
AT_MOST: Final = {"moe_loss_ratio": 1.03, "forecast_error": 0.3}
RECORDS: Final = {
    "job_speed_to_trl": Record(1.17, noise=0.15),
    "pair_speed_to_trl": Record(1.80, noise=0.25),
    "stages_speed_to_trl": Record(1.62, noise=0.25),
}
_ROWS: Final = 96
_PARTS: Final = (*tuning.PARTS, "moe")
_TEXT_ROWS: Final = 1000


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    required=True,
    help="A directory with GSM8K's train.jsonl and test.jsonl, or its parent with `gsm8k` in it.",
)
@click.option(
    "--text",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="About 1 MB of text for the mixture. [default: shakespeare.txt beside that directory, or"
    " else its rows]",
)
@click.option("--only", type=click.Choice(_PARTS), multiple=True, help="Run only these jobs.")
@click.option(
    "--rows", type=click.IntRange(24), default=_ROWS, show_default=True, help="Rows to tune on."
)
@click.option(
    "--keep", type=click.Path(path_type=Path), help="A new directory for logs and exports."
)
def main(
    *,
    as_json: bool,
    data: Path,
    text: Path | None,
    only: tuple[str, ...],
    rows: int,
    keep: Path | None,
) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    started_s = time.monotonic()
    parts = set(only or _PARTS)
    data = data / "gsm8k" if (data / "gsm8k").is_dir() else data
    found: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="murmura-") as temporary:  # sockets need a short path
        folder = (keep or Path(temporary)).absolute()
        folder.mkdir(exist_ok=True)
        if parts & set(tuning.PARTS):
            found |= tuning.figures(folder, data, parts, rows)
        if "moe" in parts:
            found["mixture_text"], content = _mixture_text(text, data, folder)
            found |= mixture.figures(folder, content)
    found["forecast_error"] = max(v for key, v in found.items() if key.endswith("_forecast_error"))
    records = RECORDS if rows == _ROWS else {}
    report_and_exit(found, judge(found, AT_LEAST, AT_MOST, records), started_s)


def _mixture_text(given: Path | None, data: Path, folder: Path) -> tuple[str, str]:
    """Return its name and its content."""
    file = given or data.absolute().parent / "shakespeare.txt"
    if file.exists():
        return file.name, file.read_text("utf-8")
    examples = copy_rows(data / "train.jsonl", folder / "text", _TEXT_ROWS)
    messages = (message for each in examples for message in each["prompt"] + each["completion"])
    return "train.jsonl", "\n\n".join(message["content"] for message in messages)


if __name__ == "__main__":
    main()
