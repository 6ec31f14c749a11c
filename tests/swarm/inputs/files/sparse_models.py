"""A small model that is fetched in parts."""

from __future__ import annotations

from pathlib import Path

import torch

from murmura.swarm.inputs.models.cut import cut_of

MB = 1 << 20
TENSORS = {f"model.layers.{i}.weight": torch.arange(float(MB)) + i for i in range(3)}
CUTS = [cut_of(layers=3, stages=3, stage=stage) for stage in range(3)]


def small_files(folder: Path) -> Path:
    folder.mkdir(exist_ok=True)
    for name in ("config.json", "tokenizer.json"):
        (folder / name).write_text("{}")
    return folder
