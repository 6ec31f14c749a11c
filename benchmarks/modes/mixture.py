"""A mixture whose experts are spread over daemons, against one process and against a dense model."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.modes.scoring import rows_loss, text_loss
from benchmarks.modes.training import (
    Task,
    finish,
    model_of,
    running,
    section,
    train,
    wait,
    write_run,
)
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.training.learner.task import TextTask

_MIXTURE: Final = ("--size", "1.5M", "--moe", "16")
_HOSTS: Final = 3


def measure(task: Task) -> dict[str, Any]:
    spread = _with_a_host_killed(task)
    alone = _in_one_process(task)
    return {"loss_ratio": spread["spread_loss"] / alone["one_process_loss"], **spread, **alone}


def _with_a_host_killed(task: Task) -> dict[str, Any]:
    run_file = write_run(task, "spread", *_MIXTURE, "--mode", "moe", "--members", str(_HOSTS))
    run = read_run_file(run_file)
    with running(task, run_file, _HOSTS) as nodes:
        halfway = wait(nodes, lambda status: 2 * (status.get("step") or 0) >= run.training.steps)
        nodes.pop().kill()
        result = finish(nodes)
    ends = list(map(section, result.reports))
    exported = _validation_loss(run_file, result.exports[0])
    held = max(section(report)["parameters_in_memory"] for report in halfway)
    samples = sum(status["samples_trained"] for status in (*ends, section(halfway[-1])))
    return {
        "export_error": max(abs(exported / status["held_out_loss"] - 1) for status in ends),
        "parameter_share": held / model_of(run_file).parameters,
        "tokens_ratio": samples / (run.training.steps * run.training.batch),
        "experts_adopted": sum(status["experts_adopted"] for status in ends),
        "experts_lost": sum(status["experts_lost"] for status in ends),
        "spread_loss": text_loss(result.exports[0], task.corpus.test),
    }


def _validation_loss(run_file: Path, export: Path) -> float:
    """Score the export on the rows that the nodes validate on."""
    run = read_run_file(run_file)
    batches = list(TextTask(run, open_text(run)).validation_batches())
    rows = torch.cat([batch.x for batch in batches])
    return rows_loss(export, rows[:, :-1], rows[:, 1:])


def _in_one_process(task: Task) -> dict[str, Any]:
    """Each of the two runs has one daemon and one core."""
    mixture = write_run(task, "mixture", *_MIXTURE)
    model = model_of(mixture)
    dense = write_run(task, "dense", "--size", str(model.active_parameters))
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(lambda run_file: train(task, run_file, 1), (mixture, dense)))
    mixture_loss, dense_loss = (text_loss(each.exports[0], task.corpus.test) for each in results)
    return {
        "one_process_loss": mixture_loss,
        "dense_loss": dense_loss,
        "parameters": model.parameters,
        "active_parameters": model.active_parameters,
        "dense_parameters": model_of(dense).parameters,
    }
