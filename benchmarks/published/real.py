"""Three daemons tune a published mixture as a pipeline with 4-bit weights, from an unedited run file.

One process trains the same run with torch's own optimizer. Plain `peft` scores both sets of
adapters on the published weights.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from benchmarks.finetune.data import copy_rows
from benchmarks.finetune.scoring import answer_loss
from benchmarks.home_pipeline.team import wait
from benchmarks.loopback import Members, create_run
from benchmarks.real_models.models import model_folder
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.huggingface.adapters import save_adapters
from murmura.swarm.inputs.huggingface.causal_lm import PREFIX
from murmura.swarm.pipeline.reference import train_reference
from murmura.swarm.pipeline.trainer.data import load_dataset

MODEL: Final = "ibm-granite/granite-3.1-1b-a400m-instruct"
AT_LEAST: Final = {"gain_ratio_to_one_process": 0.95}
AT_MOST: Final = {"audits_failed": 0}
_STAGES: Final = 3
_TRAIN_ROWS: Final = 36
_TEST_ROWS: Final = 16
_TIMEOUT_S: Final = 7200.0


def figures(folder: Path, data: Path, model: str = MODEL) -> dict[str, Any]:
    copy_rows(data / "train.jsonl", folder / "data", _TRAIN_ROWS)
    test = copy_rows(data / "test.jsonl", folder / "test", _TEST_ROWS)
    base = model_folder(model)
    options = f"--stages {_STAGES} --lora 16 --base-bits 4 --passes 1".split()
    run_file = create_run(folder / "real.toml", folder / "data", "--model", base, *options)
    facts = _tune_in_stages(run_file, base, folder / "pipeline")
    _tune_alone(run_file, base, folder / "alone")
    untuned = answer_loss(base, test)
    pipeline, alone = (answer_loss(base, test, folder / name) for name in ("pipeline", "alone"))
    if not alone < untuned:
        raise ValueError(f"one process has not lowered the test loss: {untuned} to {alone}")
    return {
        "gain_ratio_to_one_process": (untuned - pipeline) / (untuned - alone),
        "untuned_test_loss": untuned,
        "pipeline_test_loss": pipeline,
        "one_process_test_loss": alone,
        "model": model,
        **facts,
    }


def _tune_in_stages(run_file: Path, base: Path, export: Path) -> dict[str, Any]:
    began_s = time.monotonic()
    with ExitStack() as stack:
        members = Members(stack, run_file, "--model", str(base))
        nodes = [members.start() for _ in range(_STAGES)]
        ends = [wait(node, lambda status: status["finished"], _TIMEOUT_S) for node in nodes]
        nodes[0].ask("export", timeout_s=_TIMEOUT_S, path=str(export))
    return {
        "steps": ends[0]["steps"],
        "pipeline_seconds": round(time.monotonic() - began_s),
        **{key: sum(end[key] for end in ends) for key in ("audits_passed", "audits_failed")},
    }


def _tune_alone(run_file: Path, base: Path, export: Path) -> None:
    run = read_run_file(run_file)
    assert run.model.lora is not None
    trained = train_reference(run, load_dataset(run)).parameters
    adapters = {name.removeprefix(PREFIX): tensor for name, tensor in trained.items()}
    export.mkdir()
    save_adapters(export, base, run.model.lora, adapters)
