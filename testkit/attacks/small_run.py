"""The run that `murmura new` writes, with a model small enough for tests."""

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

from murmura.protocols.run import RunSpec
from testkit.virtual.runs import new_file, parsed

WORDS = [
    "the",
    "a",
    "peer",
    "model",
    "round",
    "trains",
    "sends",
    "keeps",
    "every",
    "slow",
    "good",
    "its",
    "update",
    "and",
    "of",
    "with",
]


def write_text(path: Path, words: list[str] = WORDS) -> Path:
    rng = random.Random(0)
    hashes = (" ".join(rng.choices(words, k=12)) + ".\n\n" for _ in range(1500))
    path.write_text("".join(hashes))
    return path


def small_run(
    folder: Path,
    *,
    steps: int = 160,
    own_data: bool = False,
    members: int = 0,
    data: Path | None = None,
    **table: Any,
) -> RunSpec:
    size = {"layers": 1, "width": 32, "heads": 2}
    text = new_file(
        data or write_text(folder / "text.txt"),
        size,
        context=32,
        tokens=steps * 8 * 32,
        own_data=own_data,
        members=members,
    )
    run = parsed(text)
    return replace(
        run,
        table=replace(run.table, **table),
        training=replace(run.training, evaluate_every=0, evaluation_samples=64),
    )
