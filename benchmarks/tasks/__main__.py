"""Labels and preferences with default settings, against TRL: `python -m benchmarks.tasks --json`.

docs/results.md describes the method. Needs Linux, TRL and the extra `huggingface`.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import click

from benchmarks.bounds import judge, report_and_exit
from benchmarks.job.tuning import MODEL
from benchmarks.real_models.models import model_folder
from benchmarks.tasks import labels, markers, preferences, real, step
from murmura.swarm.runtime.hosting.device import cpu_has_bfloat16

AT_LEAST: Final = {
    "label_accuracy_ratio": 0.97,
    "dpo_margin_ratio": 0.9,
    "markers_merged": 0.9,
    "markers_adapters": 0.9,
}
AT_MOST: Final = {"dpo_gradient_error": 1e-4}
_PARTS: Final = {
    "labels": labels.figures,
    "preferences": preferences.figures,
    "markers": markers.figures,
}
_REAL_PARTS: Final = {
    "labels": real.labels,
    "instructions": real.instructions,
    "preferences": real.preferences,
    "step": step.figures,
}


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--real",
    "is_real",
    is_flag=True,
    help="Run `murmura train` on published rows. Their preferences need --only.",
)
@click.option(
    "--data",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="For --real: a directory with banking/, instructions.json and pandalm/.",
)
@click.option("--only", type=click.Choice(list(_PARTS | _REAL_PARTS)), help="Run only this part.")
@click.option("--seed", default=1, show_default=True, help="Of the generated or sampled rows.")
@click.option(
    "--keep", type=click.Path(path_type=Path), help="A new directory for logs and exports."
)
def main(
    *,
    as_json: bool,
    is_real: bool,
    data: Path | None,
    only: str | None,
    seed: int,
    keep: Path | None,
) -> None:
    """Measure, print, and exit 1 if a figure misses its goal."""
    if is_real != (data is not None):
        raise click.UsageError("pass --real and --data together")
    parts: dict[str, Callable[[Path, Path, int], dict[str, float]]] = dict(_PARTS)
    if data:
        parts = {name: partial(part, data) for name, part in _REAL_PARTS.items()}
    if only and only not in parts:
        raise click.UsageError(f"--only {only} {'excludes' if is_real else 'needs'} --real")
    usual = ["labels", "instructions", "step"] if is_real else ["labels", "preferences"]
    started_s = time.monotonic()
    found: dict[str, float] = {}
    with tempfile.TemporaryDirectory(prefix="murmura-") as temporary:  # sockets need a short path
        for name in [only] if only else usual:
            folder = (keep or Path(temporary)).absolute() / name
            folder.mkdir(parents=True)
            model = markers.MODEL if name == "markers" else MODEL
            found |= parts[name](folder, model_folder(model), seed)
    found = real.lowest_speed(found) | found | {"bits": 16 if cpu_has_bfloat16() else 32}
    bounds = (real.AT_LEAST, real.AT_MOST, real.RECORDS) if is_real else (AT_LEAST, AT_MOST, {})
    report_and_exit(found, judge(found, *bounds), started_s)


if __name__ == "__main__":
    main()
