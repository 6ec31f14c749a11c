"""Published checkpoints, and the cost of their experts: `python -m benchmarks.published --json`.

docs/results.md describes the method. Needs Linux, and the extras `huggingface` and `quantization`.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import Record, judge, report_and_exit
from benchmarks.published import (
    capped,
    catalogue,
    expert_rank,
    experts,
    mixtures,
    nf4,
    real,
    stage_memory,
)

AT_LEAST: Final = {"catalogue_size": 25, "expert_token_speedup": 20, "expert_training_speedup": 2}
AT_MOST: Final = {
    "catalogue_failures": 0,
    "new_peak_gb": 1.5,
    "expert_token_error": 1e-5,
    "expert_training_error": 1e-5,
    "stage_forecast_error": 0.2,
}
RECORDS: Final = {
    "new_peak_gb": Record(0.64, noise=0.2),
    "stage_forecast_error": Record(0.11, noise=0.06),
    "gain_ratio_to_one_process": Record(1.0, noise=0.03),
}
WITH_REAL_WEIGHTS: Final = {
    "pipeline": real,
    "nf4": nf4,
    "expert-rank": expert_rank,
    "capped": capped,
}
"""Each has its `figures` and their bounds."""


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--real",
    "part",
    type=click.Choice(list(WITH_REAL_WEIGHTS)),
    is_flag=False,
    flag_value="pipeline",
    help="Measure this with real weights instead; without a value, the pipeline.",
)
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    help="For --real: a directory with GSM8K's train.jsonl and test.jsonl.",
)
@click.option(
    "--keep", type=click.Path(path_type=Path), help="A new directory for logs and checkpoints."
)
def main(*, as_json: bool, part: str | None, data: Path | None, keep: Path | None) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    if (part is None) != (data is None):
        raise click.UsageError("--real and --data DIR need each other")
    started_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="murmura-") as temporary:  # sockets need a short path
        folder = (keep or Path(temporary)).absolute()
        folder.mkdir(exist_ok=True)
        if part is not None:
            chosen = WITH_REAL_WEIGHTS[part]
            found = chosen.figures(folder, data)
            verdict = judge(found, chosen.AT_LEAST, chosen.AT_MOST, RECORDS)
        else:
            found = _measure(folder)
            verdict = judge(found, AT_LEAST, AT_MOST, RECORDS)
    report_and_exit(found, verdict, started_s)


def _measure(folder: Path) -> dict[str, Any]:
    qwen = mixtures.write_mixture(folder / "qwen", mixtures.QWEN)
    granite = mixtures.write_mixture(folder / "granite", mixtures.GRANITE)
    return experts.figures(qwen) | stage_memory.figures(folder, qwen, granite) | catalogue.figures()


if __name__ == "__main__":
    main()
