"""Four unlike texts of equal length, and a scorer that uses only `transformers` and `peft`."""

from __future__ import annotations

import argparse
import json
import random
from collections.abc import Mapping, Sequence
from importlib.metadata import files as files_of
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, Final

import torch
import torch.nn.functional as F
from peft import PeftModel
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

ROW: Final = 64
PROMPT: Final = 16
"""The router reads this many tokens of a test row, and the rest is scored."""
_BLOCK: Final = 2 * ROW
_SPLITS: Final = {"train": 60, "validation": 2, "test": 16}
"""In blocks. No node sees the test split."""


def read_texts(files: Sequence[Path]) -> dict[str, str]:
    """Return the files, and texts from the installed packages to make four."""
    licence = next(file for file in files_of("numpy") or () if file.name == "LICENSE.txt")
    installed = {
        "python": Path(argparse.__file__).read_text(),
        "cpp": (Path(torch.__file__).parent / "include/c10/core/TensorImpl.h").read_text(),
        "english": "".join(topics[name] for name in ("types", "specialnames")),
        "licences": licence.read_text(),
    }
    texts = {f"text-{index}": _read(file) for index, file in enumerate(files)} | installed
    # GPT-2 spends a token on each space of an indentation.
    return {name: text.replace("    ", "\t") for name, text in list(texts.items())[:4]}


def _read(file: Path) -> str:
    if file.suffix != ".jsonl":
        return file.read_text("utf-8")
    rows = map(json.loads, file.read_text("utf-8").splitlines())
    return "\n".join(str(value) for row in rows for value in row.values())


def write_datasets(
    folder: Path, texts: Mapping[str, str], model: str, seed: int
) -> dict[str, Tensor]:
    """Write a dataset for each text and a `pooled` one, and return the test rows, (rows, ROW)."""
    tokenizer: Any = AutoTokenizer.from_pretrained(model)
    rng = random.Random(seed)
    tests = {}
    for name, text in texts.items():
        tokens = torch.tensor(tokenizer.encode(text, verbose=False))
        if len(tokens) < (needed := _BLOCK * sum(_SPLITS.values())):
            raise ValueError(f"{name} has {len(tokens):,} tokens, but {needed:,} are needed")
        blocks = tokens.unfold(0, _BLOCK, _BLOCK)
        sample = blocks[rng.sample(range(len(blocks)), sum(_SPLITS.values()))]
        splits = dict(zip(_SPLITS, torch.split(sample, list(_SPLITS.values())), strict=True))
        tests[name] = splits.pop("test").view(-1, ROW)
        for split, part in splits.items():
            for dataset in (name, "pooled"):
                file = folder / dataset / split / f"{name}.txt"
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(tokenizer.decode(part.flatten()), "utf-8")
    return tests


@torch.no_grad()
def row_losses(model: str, rows: Tensor, routes: Mapping[str, Sequence[Path]]) -> dict[str, Tensor]:
    """Return each row's mean loss after its prompt, with the adapters that each route gives it."""
    network: Any = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    pairs = {pair for route in routes.values() for pair in enumerate(route)}
    losses = {path: torch.empty(len(rows)) for _, path in pairs}
    for path in losses:
        tuned = PeftModel.from_pretrained(network, path).eval()
        own = torch.tensor(sorted(index for index, each in pairs if each == path))
        for chosen in torch.split(own, 8):
            logits = tuned(rows[chosen, :-1], logits_to_keep=ROW - PROMPT).logits.flatten(0, 1)
            each = F.cross_entropy(logits, rows[chosen, PROMPT:].flatten(), reduction="none")
            losses[path][chosen] = each.view(len(chosen), -1).mean(1)
        network = tuned.unload()
    return {
        name: torch.stack([losses[path][index] for index, path in enumerate(route)])
        for name, route in routes.items()
    }
