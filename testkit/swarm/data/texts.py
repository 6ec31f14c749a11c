"""Three small texts of different kinds and sizes, and a scorer that shares no code with training."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from pathlib import Path
from pydoc_data.topics import topics
from typing import Final, NamedTuple

import torch
import torch.nn.functional as F

from murmura import load_model

_SIZES: Final = (70_000, 60_000, 40_000)
_BLOCK: Final = 1000


class Text(NamedTuple):
    train: bytes
    validation: bytes
    test: bytes
    """No node sees it."""


def read_texts(files: Sequence[Path]) -> dict[str, Text]:
    """Without files, take English, Python and C++ from the installed packages."""
    sources = {f"{index}-{file.stem}": file.read_bytes() for index, file in enumerate(files)} or {
        "english": "".join(topics[name] for name in ("types", "specialnames")).encode(),
        "python": Path(argparse.__file__).read_bytes(),
        "cpp": (Path(torch.__file__).parent / "include/c10/core/TensorImpl.h").read_bytes(),
    }
    return {
        name: _split(raw, size) for (name, raw), size in zip(sources.items(), _SIZES, strict=True)
    }


def _split(raw: bytes, size: int) -> Text:
    """Of every ten blocks, one is for validation and one for the test."""
    if len(raw) < size:
        raise ValueError(f"the texts need at least {_SIZES} bytes")
    blocks = [
        raw[at : at + _BLOCK].decode(errors="ignore").encode() for at in range(0, size, _BLOCK)
    ]
    train = [block for index, block in enumerate(blocks) if index % 5 != 4]
    return Text(*map(b"".join, (train, blocks[4::10], blocks[9::10])))


def write_dataset(folder: Path, texts: Mapping[str, Text]) -> Path:
    for split in ("train", "validation"):
        (folder / split).mkdir(parents=True)
        for name, text in texts.items():
            (folder / split / f"{name}.txt").write_bytes(getattr(text, split))
    return folder


@torch.no_grad()
def score(model_file: Path, text: bytes) -> float:
    """Return an exported model's loss in nats per byte, over consecutive windows."""
    model = load_model(model_file)
    windows = torch.tensor(list(text), dtype=torch.uint8).unfold(
        0, model.context + 1, model.context
    )
    logits = model.module(windows[:, :-1])
    return float(F.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten().long()))
