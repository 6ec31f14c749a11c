"""Time a node's LoRA step against `plain_step`, on the same rows of Banking77.

The two take their steps in turn on one thread, and each is charged that thread's CPU time.
"""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import torch

from benchmarks.loopback import create_run
from benchmarks.tasks import published
from benchmarks.tasks.plain_step import PlainLlama, Tokens
from benchmarks.tasks.rows import write_rows
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.huggingface.loss import mean_weights
from murmura.swarm.runtime.hosting.device import cpu_has_bfloat16
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task

_STEPS: Final = 24
_RANK: Final = 16
_SPARE_BYTES: Final = 8 << 30
_FIRST_LOSS_ERROR_MAX: Final = 0.02


def figures(data: Path, folder: Path, base: Path, seed: int) -> dict[str, float]:
    torch.set_num_threads(1)
    ours = open_learner(data, folder, base, seed)
    dtype = torch.bfloat16 if cpu_has_bfloat16() else torch.float32
    plain = PlainLlama(base, dtype, rank=_RANK, scale=2.0)
    optimizer = torch.optim.AdamW(plain.parameters(), fused=True)

    def plain_step(rows: list[Tokens]) -> None:
        plain(rows).backward()
        optimizer.step()
        optimizer.zero_grad()

    first = ours.batches(0)
    losses = ours.loss_on(ours.flat, first) / _weight(first), plain(_rows(first)).item()
    if abs(losses[0] / losses[1] - 1) > _FIRST_LOSS_ERROR_MAX:
        raise ValueError(f"the two start at different losses: {losses}")
    seconds = [
        (_timed(ours.train_batch), _timed(partial(plain_step, _rows(ours.batches(step)))))
        for step in range(_STEPS)
    ]
    return {
        "step_to_plain": statistics.median(own / floor for own, floor in seconds),
        "step_seconds": statistics.median(own for own, _ in seconds),
        "plain_step_seconds": statistics.median(floor for _, floor in seconds),
    }


def open_learner(data: Path, folder: Path, base: Path, seed: int) -> Learner:
    """Return the learner of a daemon with default settings."""
    rows = published.intents(data, seed).training
    file = write_rows(folder / "rows.jsonl", random.Random(seed).sample(rows, len(rows)))
    options = "--model", str(base), "--lora", str(_RANK), "--batch", "4"
    run = read_run_file(create_run(folder / "run.toml", str(file), *options))
    task = open_task(run)
    speedups = Speedups(fused=True, cpu_bfloat16=True)
    batches = task.batches(0, salt=b"")
    return Learner(run, task, batches, seed=run.seed, spare_bytes=_SPARE_BYTES, speedups=speedups)


def _rows(batch: Batch) -> list[Tokens]:
    rows = []
    for tokens, targets in zip(batch.x, batch.y, strict=True):
        answer = 1 + (targets[1:] >= 0).nonzero()[:, 0]
        rows.append(Tokens(tokens[: answer[0]].tolist(), tokens[answer].tolist()))
    return rows


def _weight(batch: Batch) -> float:
    """A node divides the summed loss by the usual number of targets, and not by this batch's."""
    return float((batch.y[:, 1:] >= 0).sum() / mean_weights(batch.y).sum())


def _timed(step: Callable[[], object]) -> float:
    began_s = time.thread_time()
    step()
    return time.thread_time() - began_s
