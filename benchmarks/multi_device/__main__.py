"""Peers with several ranks, on CPUs: `python -m benchmarks.multi_device --json --data DIR`.

docs/results.md describes the method. Needs the extra `huggingface`, and two idle cores.
"""

from __future__ import annotations

import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import judge_all, print_report
from benchmarks.finetune.data import copy_rows
from benchmarks.multi_device import daemons, scripts
from benchmarks.real_models.models import model_folder
from benchmarks.real_models.nodes import write_run

AT_MOST: Final = {
    "parameter_difference": 1e-5,
    "exports_differing": 0,
    "upload_ratio": 1.05,
    "seconds_after_rank_killed": 10.0,
}
AT_LEAST: Final = {"speedup_2_devices": 1.7}
_ROWS: Final = 256
_STEPS: Final = 12


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    required=True,
    help="A directory with GSM8K's train.jsonl.",
)
@click.option("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", show_default=True)
def main(*, as_json: bool, data: Path, model: str) -> None:
    """Measure, print, and exit 1 if a figure misses its bound."""
    started_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:  # a Unix socket needs a short path
        copy_rows(data / "train.jsonl", Path(name, "data"), _ROWS)
        result = measure(Path(name), model_folder(model))
    verdict = judge_all(result, AT_LEAST, AT_MOST)
    seconds = round(time.monotonic() - started_s)
    sys.exit(print_report(result | {"model": model, "seconds": seconds}, verdict))


def measure(root: Path, model: Path) -> dict[str, Any]:
    def new() -> Path:
        return Path(tempfile.mkdtemp(dir=root))

    def lora_run(steps: int) -> Path:
        values = {"steps": steps, "evaluate_every": steps, "evaluation_samples": 8}
        return write_run(new() / "run.toml", str(root / "data"), model, values, rank=16)

    differences = {"daemon": daemons.parameter_difference(new())}
    for lora in (False, True):
        found = scripts.differences(new(), lora=lora)
        differences |= {name + "_lora" * lora: value for name, value in found.items()}
    groups = {"daemons": daemons.together(new()), "scripts": scripts.together(new())[0]}
    kills = {"daemon": daemons.seconds_after_kill(new(), lora_run(1000))}
    for wrapper, rank in (("ddp", 0), ("ddp", 1), ("fsdp2", 1)):
        kills[f"{wrapper}_rank_{rank}"] = scripts.seconds_after_kill(new() / "s", wrapper, rank)
    run_file, order = lora_run(_STEPS), (1, 2, 2, 1)  # this order cancels a drift of the machine
    trials = [(devices, daemons.timed(new(), run_file, devices)) for devices in order]
    one, two = (sum(t.training_seconds for n, t in trials if n == devices) for devices in (1, 2))
    return {
        "parameter_difference": max(differences.values()),
        "exports_differing": sum(group.exports_differing for group in groups.values()),
        "upload_ratio": max(group.upload_ratio for group in groups.values()),
        "speedup_2_devices": round(one / two, 3),
        "seconds_after_rank_killed": round(max(kills.values()), 2),
        "parameter_differences": differences,
        "groups": {name: asdict(group) for name, group in groups.items()},
        "kills": {name: round(seconds, 2) for name, seconds in kills.items()},
        "trials": [{"devices": devices, **asdict(trial)} for devices, trial in trials],
    }


if __name__ == "__main__":
    main()
