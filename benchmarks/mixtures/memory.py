"""The peak resident memory of a learner's steps, on a mixture with 50M parameters in its experts."""

from __future__ import annotations

import multiprocessing
import os
import re
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final, Literal
from unittest.mock import patch

import torch

from benchmarks.mixtures.inputs import mixture, new_draft
from murmura.node.commands.create.architecture import Llama
from murmura.node.commands.create.choices import Choices
from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.learner.learner import Learner
from murmura.swarm.learner.task import open_task

_MODEL: Final = mixture(width=256, layers=4, experts=64)
_WARM_UP: Final = mixture(width=32, layers=2, experts=4)
"""Training it first loads the libraries' code, which is not the model's memory."""
_STEPS: Final = 2
_ALLOCATOR: Final = {"MALLOC_MMAP_THRESHOLD_": "65536"}
"""Freed tensors then leave resident memory at once. Otherwise glibc keeps tens of megabytes."""


def measure(folder: Path) -> dict[str, float]:
    """Return the whole peak, with trunk and activations, divided by the experts' parameters."""
    context = multiprocessing.get_context("spawn")
    with (
        patch.dict(os.environ, _ALLOCATOR),
        ProcessPoolExecutor(1, context, max_tasks_per_child=1) as pool,
    ):
        return {
            "bytes_per_expert_parameter": pool.submit(_peak, folder, 16).result(),
            "float32_bytes_per_expert_parameter": pool.submit(_peak, folder, 32).result(),
        }


def _peak(folder: Path, bits: Literal[16, 32]) -> float:
    torch.set_num_threads(1)
    _growth(folder, _WARM_UP, bits)
    return _growth(folder, _MODEL, bits)


def _growth(folder: Path, model: Llama, bits: Literal[16, 32]) -> float:
    draft = new_draft(folder, model, Choices(batch=1, passes=1, expert_bits=bits))
    run = draft.with_keys("optimizer", {"experts": True, "expert_scale": None}).run()
    experts = run.model.require(HuggingFaceSpec).mixture
    assert experts is not None
    task = open_task(run)
    before = _status_bytes("VmRSS")
    learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    Path("/proc/self/clear_refs").write_text("5")  # forget the peak of loading
    for _ in range(_STEPS):
        assert learner.train_batch().finite
    return (_status_bytes("VmHWM") - before) / experts.parameters


def _status_bytes(key: str) -> int:
    (kilobytes,) = re.findall(rf"{key}:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kilobytes) << 10
