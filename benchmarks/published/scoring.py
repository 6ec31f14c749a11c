"""Scores a model or an export as `murmura chat` loads it."""

from __future__ import annotations

from pathlib import Path

from benchmarks.finetune.data import Example
from benchmarks.finetune.scoring import loss_of
from murmura.swarm.inputs.huggingface.loading import Target
from murmura.swarm.inputs.huggingface.text_model import open_folder


def our_loss(folder: Path, examples: list[Example]) -> float:
    """Return what `answer_loss` computes with the libraries."""
    return loss_of(open_folder(folder, target=Target("cpu")).module, folder, examples)
