"""A run that needs no download: a Llama without weights, on random tokens."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Final

import numpy as np

from murmura.node.errors import ConfigError
from murmura.node.stored.forecast.memory import Memory, describe_need, forecasts, least_need
from murmura.protocols.run import HuggingFaceSpec, RunSpec, run_from_plain
from murmura.swarm.inputs.data.corpus.split import SEQUENCE_DTYPE, Corpus
from murmura.swarm.inputs.data.corpus.store import Entry
from murmura.swarm.inputs.huggingface.causal_lm import count_parameters
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import CONFIG
from murmura.swarm.inputs.models.footprint import Activations, Savings, whole
from murmura.swarm.training.learner.task import TextTask


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    layers: int
    width: int
    vocabulary: int
    context: int
    batch: int


SIZES = (
    Size(layers=16, width=1024, vocabulary=32768, context=1024, batch=4),
    Size(layers=10, width=512, vocabulary=32768, context=1024, batch=4),
    Size(layers=6, width=256, vocabulary=8192, context=256, batch=8),
)
"""About 340M, 75M and 10M parameters. A CPU takes the last, whose steps last seconds."""
_HEAD_WIDTH: Final = 64
_NO_HASH: Final = "0" * 64


def fitting_run(folder: Path, machine: Memory) -> RunSpec:
    """Write the config of the largest model that fits. Raises ConfigError, DataError, OSError."""
    for size in SIZES if machine.gpu_bytes else SIZES[-1:]:
        run = _write_run(folder, size)
        if machine.holds(_need(run, machine)):
            return run
    (part,) = forecasts(run)
    raise ConfigError(
        f"too little memory is free: the smallest model {describe_need(run, part, machine)},"
        " and more for the comparison",
        "stop other programs, or pause a running node with `murmura pause`",
    )


def random_task(run: RunSpec, lengths: Sequence[int]) -> TextTask:
    """Return the run's task on examples of these lengths."""
    rng = np.random.default_rng(run.seed)
    tokens = rng.integers(
        run.model.require(HuggingFaceSpec).vocabulary, size=sum(lengths), dtype=np.int32
    )
    ends = zip(accumulate(lengths), lengths, strict=True)
    entries = [Entry(end - length, length, 0, True, False) for end, length in ends]
    sequences = np.array(entries, SEQUENCE_DTYPE)
    return TextTask(run, Corpus(tokens.data, (), sequences, sequences, given=False, duplicates=0))


def _need(run: RunSpec, machine: Memory) -> Memory:
    """The plain loop takes a whole batch at once."""
    model = run.model.require(HuggingFaceSpec)
    (part,) = forecasts(run)
    least = least_need(run, part, machine)
    batch = Activations.of(model, whole(model)).size(run.training.batch * model.context, Savings())
    if machine.gpu_bytes:  # the host has the reference model and its gradient
        return Memory(least.host_bytes + 8 * model.parameters, least.gpu_bytes + batch)
    return Memory(least.host_bytes + batch)


def _write_run(folder: Path, size: Size) -> RunSpec:
    config = {
        "model_type": "llama",
        "num_hidden_layers": size.layers,
        "hidden_size": size.width,
        "intermediate_size": 4 * size.width,
        "num_attention_heads": max(1, size.width // _HEAD_WIDTH),
        "vocab_size": size.vocabulary,
        "max_position_embeddings": size.context,
        "tie_word_embeddings": False,
    }
    (folder / CONFIG).write_text(json.dumps(config), "utf-8")
    model = {
        "kind": "huggingface",
        "folder": str(folder),
        "sha256": _NO_HASH,
        "parameters": count_parameters(open_config(folder)),
        "layers": size.layers,
        "width": size.width,
        "vocabulary": size.vocabulary,
        "context": size.context,
    }
    return run_from_plain(
        {
            "name": "report",
            "mode": "collective",
            "data": {"kind": "examples", "sha256": _NO_HASH},
            "model": model,
            "training": {"batch": size.batch},
            "optimizer": {"lr": 1e-4},
            "collective": {"recipe": "pretraining", "codec": "e3m0", "aggregate": "clip"},
        }
    )
