"""One process tunes a published mixture twice: as a new run does, and with the full rank on each expert.

Both take the same batches at the same rate.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from benchmarks.finetune.data import copy_rows
from benchmarks.finetune.scoring import answer_loss
from benchmarks.loopback import create_run
from benchmarks.published.real import MODEL
from benchmarks.published.scoring import our_loss
from benchmarks.real_models.models import model_folder
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task

AT_LEAST: Final = {"gain_ratio_to_full_rank": 0.95}
AT_MOST: Final = {"peft_loss_error": 1e-4}
_TRAIN_ROWS: Final = 36
_TEST_ROWS: Final = 32
_PEFT_ROWS: Final = 2
"""`peft` adds the adapters to all experts in every call, which is slow."""


def figures(folder: Path, data: Path) -> dict[str, Any]:
    copy_rows(data / "train.jsonl", folder / "data", _TRAIN_ROWS)
    test = copy_rows(data / "test.jsonl", folder / "test", _TEST_ROWS)
    base = model_folder(MODEL)
    options = ("--model", base, "--lora", "16", "--teach", "skill", "--passes", "1")
    run = read_run_file(create_run(folder / "run.toml", folder / "data", *options))
    model = run.model.require(HuggingFaceSpec)
    assert model.lora is not None
    full_rank = replace(run, model=replace(model, lora=replace(model.lora, expert_rank=0)))
    runs = {"shared_rank": run, "full_rank": full_rank}
    parameters = {name: _tune(each, folder / name) for name, each in runs.items()}
    untuned = our_loss(base, test)
    shared, full = (our_loss(folder / name, test) for name in runs)
    if not full < untuned:
        raise ValueError(f"the full rank has not lowered the test loss: {untuned} to {full}")
    few, export = test[:_PEFT_ROWS], folder / "shared_rank"
    return {
        "gain_ratio_to_full_rank": (untuned - shared) / (untuned - full),
        "peft_loss_error": abs(answer_loss(base, few, export) / our_loss(export, few) - 1),
        "untuned_test_loss": untuned,
        "shared_rank_test_loss": shared,
        "full_rank_test_loss": full,
        "trained_parameters": parameters,
        "expert_rank": model.lora.expert_rank,
        "steps": run.training.steps,
        "learning_rate": run.optimizer.lr,
        "model": MODEL,
    }


def _tune(run: RunSpec, export: Path) -> int:
    """Return the number of trained parameters."""
    task = open_task(run)
    batches = task.batches(0, salt=b"x")
    learner = Learner(run, task, batches, seed=0, speedups=NodeConfig().speedups)
    for _ in range(run.training.steps):
        learner.train_batch()
    parameters = learner.hosted.parameters()
    save_model(export, run, parameters, describe(run, run.training.steps))
    return sum(tensor.numel() for tensor in parameters.values())
