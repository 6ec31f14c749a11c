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
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task

_MODEL: Final = mixture(width=256, layers=4, experts=64)
_EXPERT_PARAMETERS: Final = _MODEL.layers * _MODEL.experts * 3 * _MODEL.width * _MODEL.hidden
_TRUNK_BYTES: Final = 12
"""Per parameter of the rest of the model: weight, gradient and momentum."""
_BITS: Final[tuple[Literal[16, 32], ...]] = (16, 32)
_WARM_UP: Final = mixture(width=32, layers=2, experts=4)
"""Training it first loads the libraries' code, which is not the model's memory."""
_STEPS: Final = 2
_ALLOCATOR: Final = {"MALLOC_MMAP_THRESHOLD_": "65536"}
"""Freed tensors then leave resident memory at once. Otherwise glibc keeps tens of megabytes."""


def measure(folder: Path) -> dict[str, float]:
    """Return the peak per parameter of the experts. It includes all activations and temporaries."""
    context = multiprocessing.get_context("spawn")
    with (
        patch.dict(os.environ, _ALLOCATOR),
        ProcessPoolExecutor(1, context, max_tasks_per_child=1) as pool,
    ):
        lean, plain = (pool.submit(_peak, folder, bits).result() for bits in _BITS)
    trunk = _TRUNK_BYTES * (_MODEL.parameters - _EXPERT_PARAMETERS)
    return {
        "bytes_per_expert_parameter": (lean - trunk) / _EXPERT_PARAMETERS,
        "bytes_per_expert_parameter_with_trunk": lean / _EXPERT_PARAMETERS,
        "float32_bytes_per_expert_parameter": (plain - trunk) / _EXPERT_PARAMETERS,
    }


def _peak(folder: Path, bits: Literal[16, 32]) -> int:
    torch.set_num_threads(1)
    _growth(folder, _WARM_UP, bits)
    return _growth(folder, _MODEL, bits)


def _growth(folder: Path, model: Llama, bits: Literal[16, 32]) -> int:
    draft = new_draft(folder, model, Choices(batch=1, passes=1, expert_bits=bits))
    run = draft.with_keys("optimizer", {"experts": True, "expert_scale": None}).run()
    task = open_task(run)
    before = _status_bytes("VmRSS")
    learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    Path("/proc/self/clear_refs").write_text("5")  # forget the peak of loading
    for _ in range(_STEPS):
        assert learner.train_batch().finite
    return _status_bytes("VmHWM") - before


def _status_bytes(key: str) -> int:
    (kilobytes,) = re.findall(rf"{key}:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kilobytes) << 10
