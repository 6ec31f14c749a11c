"""Measure pretraining on a sharded corpus.

The part `corpus` generates 2 GB of text, serves it from a stand-in for the Hub, and trains a 20M
Llama on daemons whose steps sleep at 50,000 tokens/s. The part `recipe` really trains small models.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import click
import torch

from benchmarks.bounds import Record, judge, print_report
from benchmarks.pretraining import daemons, recipe
from benchmarks.pretraining.corpus import write_shards
from murmura.swarm.inputs.huggingface.hub import download, is_hub_name
from testkit.fakes.local_hub import published_hashes

AT_LEAST: Final = {"recipe_speedup": 1.5}
AT_MOST: Final = {
    "new_seconds": 30.0,
    "first_step_seconds": 45.0,
    "first_step_growth": 1.3,
    "joiner_download_share": 0.05,
    "data_wait_share": 0.01,
    "tokens_repeated": 0,
}
RECORDS: Final = {"recipe_speedup": Record(2.7, noise=0.6)}
_SEED: Final = 1
_SHARDS: Final = 120
_TEXT_BYTES: Final = 2 * 10**9
_STEPS: Final = 60
_WIDTHS: Final = (64, 128)
_RECIPE_TOKENS: Final = 3_000_000


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option("--part", type=click.Choice(["corpus", "recipe"]), help="Run only this part.")
@click.option(
    "--tokenizer", default="HuggingFaceTB/SmolLM2-135M", help="A directory or a Hub model."
)
@click.option(
    "--data",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The text for the recipe. [default: Python's standard library]",
)
@click.option("--seed", default=_SEED, help="The recipe was tuned on seed 0.")
@click.option("--keep", type=click.Path(path_type=Path), help="A new directory for data and logs.")
def main(
    *, as_json: bool, part: str, tokenizer: str, data: Path | None, seed: int, keep: Path | None
) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    started_s = time.monotonic()
    result = dict[str, Any]()
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:  # a Unix socket needs a short path
        folder = (keep or Path(name)).absolute()
        os.environ["MURMURA_STATE_DIR"] = str(folder / "state")
        if part != "recipe":
            result |= measure_corpus(folder, tokenizer, seed)
        if part != "corpus":
            result |= measure_recipe(folder / "recipe", data, seed)
    verdict = judge(result, AT_LEAST, AT_MOST, RECORDS if data is None and seed == _SEED else {})
    about = {"seed": seed, "seconds": round(time.monotonic() - started_s), "gpu": "emulated"}
    sys.exit(print_report(result | about, verdict))


def measure_corpus(folder: Path, tokenizer: str, seed: int) -> dict[str, float]:
    """The smaller corpus is the first tenth of the shards."""
    if is_hub_name(tokenizer):  # the stand-in has no models
        tokenizer = str(download(tokenizer, patterns=("config.json", "*token*.json")))
    corpus = folder / "corpus"
    options = ("--size", "20M", "--tokenizer", tokenizer)
    write_shards(corpus, count=_SHARDS, text_bytes=_TEXT_BYTES // _SHARDS, seed=seed)
    hashes = list(published_hashes(corpus).items())
    small, large = (
        daemons.Case(corpus=corpus, hashes=dict(hashes[:count]), options=options)
        for count in (_SHARDS // 10, _SHARDS)
    )
    return _rounded(daemons.measure(folder, small, large, steps=_STEPS))


def measure_recipe(folder: Path, data: Path | None, seed: int) -> dict[str, Any]:
    torch.set_num_threads(1)
    recipe.write_inputs(folder, data)
    widths = {
        width: _rounded(recipe.compare(folder, width=width, tokens=_RECIPE_TOKENS, seed=seed))
        for width in _WIDTHS
    }
    return {"recipe_speedup": min(each["speedup"] for each in widths.values()), "widths": widths}


def _rounded(figures: Mapping[str, float]) -> dict[str, float]:
    return {key: round(value, 4) for key, value in figures.items()}


if __name__ == "__main__":
    main()
