"""LoRA on GSM8K: one daemon, two daemons and two stages, against TRL."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from benchmarks.finetune.data import Example, copy_rows
from benchmarks.finetune.scoring import answer_loss
from benchmarks.job.ours import TIMEOUT_S, Job, on_core, run_job
from benchmarks.loopback import create_run
from benchmarks.real_models.models import model_folder
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import ExamplesSpec, RunSpec

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
PARTS: Final = ("job", "pair", "stages")
_TEST_ROWS: Final = 32


def figures(
    folder: Path, data: Path, parts: Collection[str], rows: int, model: str = MODEL
) -> dict[str, float]:
    """TRL always runs, and at the same time as the lone daemon, so that both meet the same noise."""
    examples = copy_rows(data / "train.jsonl", folder / "rows", rows)
    test = copy_rows(data / "test.jsonl", folder / "test", _TEST_ROWS)
    base = model_folder(model)
    arguments = (str(folder / "rows"), "--model", model, "--lora", "16", "--passes", "1")
    settings = read_run_file(create_run(folder / "settings.toml", *arguments))
    jobs: dict[str, Job] = {}
    with ThreadPoolExecutor(1) as pool:
        trl = pool.submit(trl_seconds, folder / "trl", base, settings, examples)
        if "job" in parts:
            jobs["job"] = run_job(folder / "job", 1, arguments)
    trl_s = trl.result()
    if "pair" in parts:
        jobs["pair"] = run_job(folder / "pair", 2, arguments)
    if "stages" in parts:
        jobs["stages"] = run_job(folder / "stages", 2, (*arguments, "--stages", "2"))

    untuned = answer_loss(base, test)
    theirs = answer_loss(base, test, folder / "trl")
    if not theirs < untuned:
        raise ValueError(f"TRL has not lowered the test loss: {untuned} to {theirs}")
    losses = {name: answer_loss(base, test, job.export) for name, job in jobs.items()}
    found = {
        "gain_ratio_to_trl": (untuned - max(losses.values())) / (untuned - theirs),
        "rows": rows,
        "untuned_test_loss": untuned,
        "trl_test_loss": theirs,
        "trl_seconds": trl_s,
    }
    for name, job in jobs.items():
        found[f"{name}_speed_to_trl"] = trl_s / job.seconds
        found |= job.figures(name) | {f"{name}_test_loss": losses[name]}
        if name != "job" and "job" in jobs:
            one = jobs["job"]
            speed = found[f"{name}_to_one"] = one.seconds / job.seconds
            found[f"{name}_to_one_on_equal_cores"] = speed * one.gflops / job.gflops
    return found


def trl_seconds(
    output: Path, base: Path, run: RunSpec, examples: list[Example], steps: int = -1
) -> float:
    """Time TRL with a run's adapters, batch size and rate, on as many rows. By default, for one pass."""
    lora = run.model.lora
    assert lora is not None
    count = run.data.require(ExamplesSpec).training_sequences
    job = {
        "training": examples[:count],
        "validation": examples[count:],
        "lora": {"r": lora.rank, "lora_alpha": lora.alpha},
        "settings": {
            "gradient_accumulation_steps": run.training.batch,
            "max_steps": steps,
            "learning_rate": run.optimizer.lr,
            "warmup_steps": run.optimizer.warmup_steps,
        },
    }
    return time_trl(output, base, job, core=1)


def time_trl(output: Path, base: Path, job: Mapping[str, object], *, core: int) -> float:
    """Return the seconds that `trl_script` takes, from its start to its exit."""
    job_file = output.with_suffix(".json")
    job_file.write_text(json.dumps(job))
    script = Path(__file__).with_name("trl_script.py")
    command = [*on_core(core), sys.executable, "-P", *map(str, (script, base, job_file, output))]
    began_s = time.monotonic()
    subprocess.run(command, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S, check=True)
    return time.monotonic() - began_s
